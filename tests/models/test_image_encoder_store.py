"""The store pulls, lists, shares and removes an image encoder with its model."""

import json
import shutil
from types import SimpleNamespace

import numpy as np
import pytest

from dsdpmodels._download import obtain, obtain_layers
from dsdpmodels._vision import ImageError, image_support, open_encoder
from dsdpmodels._vision._encoder import WORKER_BYTES
from dsdpmodels._vision._files import find_encoder
from dsdpmodels.compute import Compute
from dsdpmodels.files import _peers
from dsdpmodels.files._companion_names import PROCESSOR_FILES, VISION_TENSOR, projectors_for
from dsdpmodels.files._gguf.export import write_gguf
from dsdpmodels.files._hub import partial_download as hub_layers
from dsdpmodels.files._served_names import recall, remember
from dsdpmodels.files._store import remove, stored
from dsdpmodels.files.hf_files import read_config, read_safetensors, read_weights
from dsdpmodels.files.models_store import locate, locate_text, pull
from dsdpmodels.files.ollama_models import MEDIA_TYPE
from dsdproto.registry import Role
from reference_nodes.cli.models_command import _about, text_of
from tests.models.disks import bytes_in, use_disk
from tests.nodes.network.weight_cluster import run, share_as_up  # noqa: F401
from tests.support.hub_server import allow_only, serve_hub
from tests.support.members import restricted_identity
from tests.support.tiny_hf import write_folder
from tests.support.vision_encoders import with_processor, write_mmproj
from tests.support.vision_models import TinyVision

FOLDER = "acme/folder"
SMALL = "acme/gguf:tiny-Q4_0.gguf"
LARGE = "acme/gguf:tiny-Q8_0.gguf"


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    root = tmp_path_factory.mktemp("hub")
    for name in (FOLDER, "acme/gguf"):
        (root / name).mkdir(parents=True)
    tiny = TinyVision("smolvlm", root / FOLDER)
    folder = with_processor(tiny).path
    (folder / "chat_template.jinja").write_text("{{ messages[0].content }}", "utf-8")
    for kind in ("Q4_0", "Q8_0"):
        write_gguf(root / f"acme/gguf/tiny-{kind}.gguf", read_config(folder), read_weights(folder), folder, kind)
    mmproj = write_mmproj(tiny, root / "acme/gguf/mmproj-F16.gguf")
    return SimpleNamespace(root=root, folder=folder, mmproj=mmproj, gguf=mmproj.with_name("tiny-Q4_0.gguf"))


@pytest.fixture(autouse=True)
def disk(tmp_path, monkeypatch):
    use_disk(tmp_path, monkeypatch)


@pytest.fixture
def hub(source, monkeypatch):
    with serve_hub(source.root) as server:
        allow_only(monkeypatch, server.url)
        yield server


def assert_has_encoder(files, source):
    assert image_support(files).state == "ready"
    weights = find_encoder(files).weights
    if weights.is_file():
        assert weights.read_bytes() == source.mmproj.read_bytes()
        return
    found, expected = (read_safetensors(each / "model.safetensors") for each in (weights, source.folder))
    assert {np.array_equal(found[name], expected[name]) for name in filter(VISION_TENSOR.match, expected)} == {True}


def assert_removed_together(name, root):
    assert [each.name for each in stored()] == [name]
    remove(name)
    assert stored() == []
    assert bytes_in(root / "home") + bytes_in(root / "cache") < 5000


@pytest.mark.parametrize(
    ("files", "in_repository", "in_folder"),
    [
        (["mmproj-BF16.gguf", "mmproj-F16.gguf", "mmproj-F32.gguf"], 1, 1),
        (["mmproj-model-f16.gguf", "Qwen3.5-4B.mmproj-Q8_0.gguf"], 1, 1),
        (["mmproj-Qwen3.5-9B-f16.gguf", "mmproj-qwen3.5-4b-f16.gguf"], 1, 1),
        (["mmproj-other-f16.gguf"], 0, None),
        (["mmproj-one.gguf", "mmproj-two.gguf", "mmproj.txt"], None, None),
    ],
)
def test_projector_choice(files, in_repository, in_folder):
    for same, index in ((True, in_repository), (False, in_folder)):
        found = projectors_for("Qwen3.5-4B-UD-Q4_K_XL.gguf", files, same_repository=same)
        assert found[:1] == ([] if index is None else [files[index]])


def test_projector_is_removed_with_the_last_quantization(hub, source, tmp_path):
    for name in (SMALL, LARGE):
        assert_has_encoder(pull(name), source)
    sizes = {each.name: each.size for each in stored()}
    assert sizes.keys() == {SMALL, LARGE}
    assert sizes[SMALL] > source.gguf.stat().st_size + source.mmproj.stat().st_size
    remove(SMALL)
    assert_has_encoder(locate(LARGE), source)
    assert_removed_together(LARGE, tmp_path)


def test_pull_includes_processor_settings(hub, source):
    assert_has_encoder(pull(FOLDER), source)


def test_unusable_projector_is_not_pulled(hub, monkeypatch):
    monkeypatch.setattr("tests.support.hub_server.about", lambda folder: {"gguf": {"architecture": "mistral3"}})
    assert [path.name for path in pull(SMALL).gguf.parent.iterdir()] == ["tiny-Q4_0.gguf"]


def test_encoder_must_fit_in_memory(source, monkeypatch):
    monkeypatch.setattr("dsdpmodels.memory.free_bytes", lambda: WORKER_BYTES + 1000)
    for path in (source.folder, source.gguf):
        with pytest.raises(ImageError, match="free memory"):
            open_encoder(locate(str(path)))


def pull_as_released(name):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dsdpmodels.files._hub.download.encoder_files_of", lambda *_: [])
        return pull(name)


@pytest.mark.usual("acme/folder-locate_text")
@pytest.mark.parametrize("get", [locate_text, obtain_layers, pull_as_released])
@pytest.mark.parametrize("name", [FOLDER, SMALL])
def test_missing_encoder_comes_from_the_hub(hub, source, name, get, tmp_path):
    files = get(name)
    assert image_support(files).state == "not_downloaded"
    open_encoder(files).close()
    assert_has_encoder(files, source)
    if name == FOLDER and get is not pull_as_released:
        assert hub_layers.sparse_bytes(find_encoder(files).weights) > bytes_in(source.folder) / 2
    assert_removed_together(name, tmp_path)


@pytest.mark.usual("folder-obtain")
@pytest.mark.parametrize("get", [locate_text, obtain])
@pytest.mark.parametrize("kind", ["folder", "gguf"])
def test_encoder_comes_from_peers(run, source, kind, get, tmp_path):  # noqa: F811
    @run
    def _(cluster):
        share_as_up(cluster, "my", getattr(source, kind), tmp_path)
        files = get("my")
        if get is locate_text:
            open_encoder(files).close()
        assert_has_encoder(files, source)
        assert find_encoder(files).weights.is_relative_to(tmp_path)
        # Released nodes refuse other JSON files, and would count a projector in the model's digest.
        assert not _peers.find_model("my", print)[1].keys() & {*PROCESSOR_FILES, "mmproj.gguf"}
        cluster.identity = restricted_identity(cluster.testbed, Role.DRAFTER)
        assert _peers.find_model("my#encoder", print) is None

    remove("my")
    assert not list(tmp_path.glob("home/models/part-*"))


def test_own_gguf_needs_a_projector_beside_it(source, tmp_path):
    remember("my", b"", locate(str(shutil.copy(source.gguf, tmp_path / "my.gguf"))))
    files = recall("my", b"")
    (tmp_path / "mmproj-F16.gguf").write_bytes(source.mmproj.read_bytes()[:999])
    with pytest.raises(ImageError, match="mmproj") as caught:
        open_encoder(files)
    assert caught.value.reason == "unsupported_model"
    mmproj = shutil.copy(source.mmproj, tmp_path / "mmproj-F32.gguf")
    assert_has_encoder(files, source)
    remove("my")
    assert mmproj.exists()


def test_ollama_projector_layer(source, tmp_path, monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    manifest = tmp_path / "manifests/registry.ollama.ai/library/tiny/latest"
    manifest.parent.mkdir(parents=True)
    shutil.copytree(source.gguf.parent, tmp_path / "blobs")
    (tmp_path / "blobs" / source.mmproj.name).rename(tmp_path / "blobs/sha256-1")
    digests = {"model": source.gguf.name, "projector": "sha256:1"}
    layers = [{"mediaType": MEDIA_TYPE + kind, "digest": digest} for kind, digest in digests.items()]
    manifest.write_text(json.dumps({"layers": layers}), "utf-8")
    assert_has_encoder(locate("ollama:tiny"), source)


def test_text_models_are_refused(tmp_path):
    for name in ("tm-1", str(write_folder(tmp_path / "text"))):
        with pytest.raises(ImageError) as caught:
            open_encoder(locate(name))
        assert caught.value.reason == "unsupported_model"


@pytest.mark.parametrize(("kind", "extra"), [("folder", "torch"), ("gguf", "gguf")])
def test_models_command_names_the_missing_extra(source, kind, extra, monkeypatch):
    files = locate(str(getattr(source, kind)))
    compute = Compute(device="cpu")
    assert ["images", "yes"] in [line.split() for line in text_of(_about(files, compute, True)).splitlines()]
    monkeypatch.setattr("dsdpmodels._vision._encoder.is_installed", lambda engine: False)
    assert _about(files, compute, True)["images"]["extra"] == extra
    with pytest.raises(ImageError) as caught:
        open_encoder(files)
    assert caught.value.reason == "missing_extra"

"""Model downloads, lookups and one-line errors, against a mock Hugging Face hub on loopback."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from huggingface_hub import constants

from dsdpmodels import _model_info
from dsdpmodels._download import can_be_fetched, obtain, without_weights
from dsdpmodels.base import UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.files._gguf.reader import parts_of, read_table
from dsdpmodels.files._hub import download as client
from dsdpmodels.files._hub.cache import HubName, matching_files, parse_name, pick_gguf
from dsdpmodels.files.hf_weights import read_weights
from dsdpmodels.files.models_store import ModelError, locate, locate_text, pull
from dsdpmodels.files.safetensors_files import read_tensors
from dsdpmodels.files.tokens import Text, vocabulary_of
from dsdpmodels.loading import load_target
from reference_nodes.text.models.fetching import ensure_model
from tests.support.hub_server import Hub, allow_only, serve_hub
from tests.support.processes import DSDP
from tests.support.tiny_gguf import llama_tensors, write_gguf
from tests.support.tiny_hf import write_folder


@pytest.fixture(autouse=True)
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """acme/tiny is a directory, acme/tiny-GGUF has files of three quantisations."""
    write_folder(tmp_path / "hub" / "acme" / "tiny")
    for name in ("pytorch_model.bin", "modeling_tiny.py", "README.md"):
        (tmp_path / "hub" / "acme" / "tiny" / name).write_text("never fetched")
    (tmp_path / "hub" / "acme" / "tiny-GGUF").mkdir()
    for number, kind in enumerate(("Q4_K_M", "Q8_0", "f16")):
        write_gguf(tmp_path / "hub" / "acme" / "tiny-GGUF" / f"tiny-{kind}.gguf", seed=number)
    with serve_hub(tmp_path / "hub") as server:
        monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
        allow_only(monkeypatch, server.url)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        yield server


def test_a_directory_is_fetched_once_and_found_by_its_name(hub: Hub, tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="run `dsdp pull acme/tiny`"):
        locate("acme/tiny")
    steps: list[tuple[str, int, int]] = []
    files = pull("acme/tiny", lambda *step: steps.append(step))
    assert files == locate("acme/tiny") and (files.kind, files.name) == ("llama", "acme/tiny")
    assert load_target(files, cache_tokens=64).name == "acme/tiny"
    assert set(hub.sent) == {"model.safetensors", "config.json", "tokenizer.json", "tokenizer_config.json"}
    assert steps[-1][1] == steps[-1][2] == sum(hub.sent.values())
    assert [done for _, done, _ in steps] == sorted(done for _, done, _ in steps)
    before = hub.sent.total()
    assert pull("acme/tiny:q4") == files and locate("acme/tiny:q4").options == "q4"
    assert hub.sent.total() == before


def test_all_chat_templates_are_fetched(hub: Hub) -> None:
    folder = hub.folder / "acme/tiny"
    (folder / "additional_chat_templates").mkdir()
    (folder / "additional_chat_templates/tool_use.jinja").write_text("the{{ messages }}{{ tools }}")
    (folder / "chat_template.jinja").write_text("a")
    text = Text(folder_of_text("acme/tiny"))
    assert text.decode(text.encode_chat([{"role": "user", "content": "x"}], [{}])).startswith("the")


def test_missing_files_are_downloaded_and_announced(hub: Hub) -> None:
    messages: list[str] = []
    stages: list[str] = []
    files = obtain("acme/tiny:q4", lambda stage, done, total: stages.append(stage), messages.append)
    assert files == locate("acme/tiny:q4") and files.options == "q4"
    assert (
        re.fullmatch(r"downloading acme/tiny, which takes 1 MB; \S+ has \S+ .B left", messages[0])
        and len(messages) == 1
    )
    assert set(stages) == {"downloading"}
    hub.broken = True
    assert obtain("acme/tiny:q4", say=messages.append) == files and len(messages) == 1, "the hub is asked once"
    assert obtain("acme/tiny").name == "acme/tiny" and obtain("tm-1").kind == "tm-1"
    with pytest.raises(ModelError, match="neither a known model nor an existing path"):
        obtain("acme-tiny")


def test_partial_cache_of_other_programs_is_completed(hub: Hub) -> None:
    """They fetch one file at a time, config.json first."""
    from huggingface_hub import hf_hub_download

    whole = hub.folder / "acme" / "tiny" / "model.safetensors"
    part = whole.rename(whole.with_name("model-00001-of-00001.safetensors"))
    places = {"weight_map": dict.fromkeys(read_tensors(part), part.name)}
    (part.parent / "model.safetensors.index.json").write_text(json.dumps(places))
    for file in ("config.json", "model.safetensors.index.json"):
        hf_hub_download("acme/tiny", file)
    assert Text(folder_of_text("acme/tiny")).encode("the") and not hub.sent[part.name]
    assert load_target(obtain("acme/tiny"), cache_tokens=64)


def test_downloads_say_what_they_are_for(capsys: pytest.CaptureFixture[str]) -> None:
    ensure_model("acme/tiny", text_only=True)
    assert capsys.readouterr().err.startswith("downloading the tokenizer and configuration of acme/tiny\n")
    ensure_model("acme/tiny", option="--draft-model")
    assert "draft model: downloading acme/tiny, which takes 1 MB" in capsys.readouterr().err
    ensure_model("acme/tiny-GGUF")
    assert "\ndownloading acme/tiny-GGUF" in "\n" + capsys.readouterr().err
    ensure_model("acme/tiny", text_only=True)
    assert capsys.readouterr().err == ""


def test_short_names(hub: Hub) -> None:
    shutil.copytree(hub.folder / "acme" / "tiny", hub.folder / "HuggingFaceTB" / "SmolLM2-1.7B-Instruct")
    full = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
    assert locate_text("smollm2-1.7b:q4").name == f"{full}:q4"
    with pytest.raises(ModelError, match=f"only the tokenizer of {full} is downloaded: run `dsdp pull {full}`"):
        locate("smollm2-1.7b")
    assert all(map(can_be_fetched, ("smollm2", "smollm2-360m", "smollm2-1.7b:q4", "acme/a", "acme/a:Q8_0")))
    assert not can_be_fetched("ollama:llama3") and not can_be_fetched("a/model.gguf")
    assert obtain("smollm2-1.7B") == locate(full) == locate("smollm2-1.7b") and locate(full).name == full


def test_a_push_does_not_mix_two_revisions(hub: Hub, tmp_path: Path) -> None:
    """The push happens between the listing and the downloads."""
    write_folder(tmp_path / "pushed" / "acme" / "tiny", seed=1, rope_theta=5000.0)
    first, second = hub.folder / "acme" / "tiny", tmp_path / "pushed" / "acme" / "tiny"
    hub.pushed["1" * 40] = tmp_path / "pushed"
    for folder in (first, second):
        found = obtain("acme/tiny").path
        assert found is not None
        for file in ("config.json", "model.safetensors"):
            assert (found / file).read_bytes() == (folder / file).read_bytes(), file
        pull("acme/tiny")


def test_mirror_without_file_sizes(hub: Hub) -> None:
    hub.sized = False
    steps: list[int] = []
    obtain("acme/tiny", lambda stage, done, total: steps.append(total))
    assert set(steps) == {hub.sent.total()}


def test_gguf_files_by_quantisation(hub: Hub) -> None:
    usual, named = pull("acme/tiny-GGUF"), pull("acme/tiny-GGUF:q8_0")
    assert set(hub.sent) == {"tiny-Q4_K_M.gguf", "tiny-Q8_0.gguf"}
    assert usual.name == "acme/tiny-GGUF:tiny-Q4_K_M.gguf" and usual.kind == "llama" and usual.gguf is not None
    assert locate("acme/tiny-GGUF:Q8_0") == named == locate("acme/tiny-GGUF:tiny-Q8_0.gguf") == locate(named.name)
    with pytest.raises(
        UnsupportedModel, match=r"no file matches; use acme/tiny-GGUF:FILE with one of tiny-Q4_K_M\.gguf, "
    ):
        pull("acme/tiny-GGUF:Q5_0")
    with pytest.raises(ModelError, match="run `dsdp pull acme/tiny-GGUF:f16`"):
        locate("acme/tiny-GGUF:f16")


def test_sharded_model(hub: Hub) -> None:
    names = sorted(llama_tensors())
    count = {"split.count": np.uint16(2), "split.tensors.count": np.int32(len(names))}
    for number, without in enumerate((names[::2], names[1::2])):
        path = hub.folder / "acme" / "tiny-GGUF" / f"tiny-Q6_K-0000{number + 1}-of-00002.gguf"
        write_gguf(path, without=without, fields=count | {"split.no": np.uint16(number)})
    with without_weights("acme/tiny-GGUF:Q6_K", all_shards=True) as preview:
        assert sorted(tensor[0] for shard in parts_of(preview.gguf) for tensor in read_table(shard)[1]) == names
    text = locate_text("acme/tiny-GGUF:Q6_K")
    files = pull("acme/tiny-GGUF:Q6_K")
    assert files.name == "acme/tiny-GGUF:tiny-Q6_K-00001-of-00002.gguf" and vocabulary_of(files) == vocabulary_of(text)
    assert load_target(files, cache_tokens=64)
    listed = _model_info.stored()
    assert [model.name for model in listed] == [files.name]
    assert listed[0].size > path.stat().st_size
    _model_info.remove("acme/tiny-GGUF:Q6_K")
    assert not _model_info.stored() and not list(Path(constants.HF_HUB_CACHE).rglob("*Q6_K*"))


def test_download_resumes(hub: Hub) -> None:
    size = (hub.folder / "acme" / "tiny" / "model.safetensors").stat().st_size

    def killed(stage: str, done: int, total: int) -> None:
        if done > 50_000:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        pull("acme/tiny", killed)
    with pytest.raises(ModelError, match="run `dsdp pull acme/tiny`"):
        locate("acme/tiny")
    partial_size = next(Path(constants.HF_HUB_CACHE).rglob("*.incomplete")).stat().st_size
    assert partial_size > 0
    hub.sent.clear()
    assert pull("acme/tiny").kind == "llama"
    assert hub.sent["model.safetensors"] == size - partial_size
    assert not list(Path(constants.HF_HUB_CACHE).rglob("*.incomplete"))


def test_a_connection_that_breaks_is_made_again(hub: Hub) -> None:
    hub.cut["model.safetensors"] = 100_000
    assert pull("acme/tiny").kind == "llama"
    assert hub.sent["model.safetensors"] == (hub.folder / "acme" / "tiny" / "model.safetensors").stat().st_size


def test_wrong_bytes_are_not_kept(hub: Hub) -> None:
    hub.wrong.add("model.safetensors")
    with pytest.raises(ModelError, match=r"model\.safetensors failed its checksum"):
        pull("acme/tiny")
    assert not list(Path(constants.HF_HUB_CACHE).rglob("*.incomplete"))


def test_a_disk_that_is_too_small_or_full(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    free = shutil.disk_usage(hub.folder)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda path: free._replace(free=1000))
        with pytest.raises(ModelError, match=r"acme/tiny needs 1 MB, and .* has 1 MB left"):
            pull("acme/tiny")
    assert not hub.sent

    def full(*args: Any, **more: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(client.DownloadProgress, "show", full)
    with pytest.raises(ModelError, match=r"acme/tiny: the disk with .* is full"):
        pull("acme/tiny")
    assert not list(Path(constants.HF_HUB_CACHE).rglob("*.incomplete"))


def test_hub_errors(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ModelError, match="has no such model; if it is private, run `hf auth login`"):
        pull("acme/other")
    hub.gated.add("acme/tiny")
    with pytest.raises(ModelError, match="is a gated model: accept its terms at http"):
        pull("acme/tiny")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ModelError, match="is not downloaded, and HF_HUB_OFFLINE prevents downloading it"):
        pull("acme/tiny")


def test_cached_model_works_offline(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    files = pull("acme/tiny")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert pull("acme/tiny") == files
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    hub.broken = True
    assert pull("acme/tiny") == files


@pytest.mark.parametrize(
    ("keep", "why"),
    [
        (["config.json", "pytorch_model.bin", "tokenizer.json"], "only pickle files, which are never loaded"),
        (["config.json", "model.safetensors"], r"no tokenizer\.json"),
        (["README.md"], "no weights in safetensors or GGUF"),
    ],
)
def test_incomplete_repository_is_rejected_before_download(hub: Hub, keep: list[str], why: str) -> None:
    for path in (hub.folder / "acme" / "tiny").iterdir():
        if path.name not in keep:
            path.unlink()
    with pytest.raises(UnsupportedModel, match=why):
        pull("acme/tiny")
    assert not hub.sent


@pytest.mark.slow
def test_the_command_honours_the_environment(hub: Hub, tmp_path: Path) -> None:
    env = os.environ | {
        "HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf"), "DSDP_HOME": str(tmp_path / "home"),
        "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_UPDATE_CHECK": "1",
    }  # fmt: skip
    command = [*DSDP, "pull", "acme/tiny"]
    done = subprocess.run(command, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    announced = r"downloading acme/tiny, which takes 1 MB; \S+/hf/hub has \S+ .B left\ndownloading \.\.\.\n"
    assert re.fullmatch(announced, done.stderr), done.stderr
    assert "acme/tiny is in" in done.stdout
    assert (tmp_path / "hf" / "hub" / "models--acme--tiny" / "refs" / "main").is_file()


def test_names() -> None:
    assert parse_name("a/b") == HubName("a/b") and parse_name("a/b.c-1:x.gguf") == HubName("a/b.c-1", "x.gguf")
    others = ("smollm2", "a/b/c", "/a/b", "a/b:", "http://a/b", "~/x/y", "a/b.gguf")
    assert not any(parse_name(text) for text in others)
    files = ["x-Q4_K_M.gguf", "x-IQ4_K_M.gguf", "mmproj-Q4_K_M.gguf", "big/x-Q6_K-00001-of-00002.gguf"]
    assert pick_gguf(HubName("a/b"), files) == "x-Q4_K_M.gguf" and matching_files("q4_k_m", files)[0] == "x-Q4_K_M.gguf"
    assert pick_gguf(HubName("a/b", "Q6_K"), files) == files[-1]


def test_a_client_takes_the_tokenizer_alone(hub: Hub) -> None:
    files = locate_text("acme/tiny")
    assert files.name == "acme/tiny" and files.path is not None
    text = Text(files.path)
    assert text.decode(text.encode("the hello")) == "the hello"
    assert "model.safetensors" not in hub.sent
    hub.broken = True
    assert locate_text("acme/tiny") == files, "the hub is asked once"
    hub.broken = False
    with pytest.raises(ModelError, match="only the tokenizer of acme/tiny is downloaded: run `dsdp pull acme/tiny`"):
        locate("acme/tiny")
    fetched = vocabulary_of(files)
    assert vocabulary_of(pull("acme/tiny")) == fetched
    assert set(hub.sent) >= {"model.safetensors"} and hub.sent["tokenizer.json"] < 20_000, "fetched once"


def test_a_client_reads_the_beginning_of_a_gguf_file(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "HEADS", (1000, 4000, 16_000))
    files = locate_text("acme/tiny-GGUF:Q8_0")
    size = (hub.folder / "acme" / "tiny-GGUF" / "tiny-Q8_0.gguf").stat().st_size
    assert hub.sent["tiny-Q8_0.gguf"] < 22_000 < size
    sent_before = hub.sent.copy()
    assert locate_text("acme/tiny-GGUF:Q8_0") == files and hub.sent == sent_before
    assert vocabulary_of(pull("acme/tiny-GGUF:Q8_0")) == vocabulary_of(files)
    assert len(_model_info.stored()) == 1, "the tokenizer download belongs to the model"
    _model_info.remove("acme/tiny-GGUF:Q8_0")
    assert not _model_info.stored()


def test_stored_models_are_listed_and_described(hub: Hub, tmp_path: Path) -> None:
    pull("acme/tiny")
    other = Path(constants.HF_HUB_CACHE) / "models--acme--search"
    shutil.copytree(Path(constants.HF_HUB_CACHE) / "models--acme--tiny", other, symlinks=True)
    (config,) = other.glob("snapshots/*/config.json")
    config.unlink()
    config.write_text(json.dumps({"architectures": ["BertModel"]}))
    pull("acme/tiny-GGUF")
    pull("acme/tiny-GGUF:f16")
    own = write_gguf(tmp_path / "own.gguf", seed=9)
    for name in ("acme/tiny-GGUF:f16", str(own)):
        read_weights(folder_of(name))
    listed = {model.name: model for model in _model_info.stored()}
    assert len(listed) == 4
    hub_names = ["acme/tiny", "acme/tiny-GGUF:tiny-Q4_K_M.gguf", "acme/tiny-GGUF:tiny-f16.gguf"]
    assert set(hub_names) | {str(own)} <= set(listed)
    assert listed["acme/tiny"].size > 400_000

    about = _model_info.about(locate("acme/tiny-GGUF:f16"), Compute())
    assert (about["architecture"], about["engine"], about["context"]) == ("LlamaForCausalLM", "own", 4096)
    assert about["precision"] == {"F32": about["parameters"]} and about["chat_template"] is False

    for name in ("acme/tiny-GGUF:f16", str(own), "acme/tiny"):
        _model_info.remove(name)
    assert [model.name for model in _model_info.stored()] == [hub_names[1]]
    assert own.is_file() and load_target(locate(hub_names[1]), cache_tokens=64)
    with pytest.raises(ModelError, match="is not managed by dsdp: delete it yourself"):
        _model_info.remove(str(own))
    with pytest.raises(ModelError, match="is not here; see `dsdp models`"):
        _model_info.remove("acme/tiny")


def folder_of_text(name: str) -> Path:
    path = obtain(name, text_only=True).path
    assert path is not None
    return path


def folder_of(name: str) -> Path:
    path = locate(name).path
    assert path is not None
    return path

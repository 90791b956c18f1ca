"""The model store against a mock hub: every listed model loads, and no operation changes another model."""

import functools
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from filelock import FileLock
from huggingface_hub import constants, hf_hub_download, scan_cache_dir
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from dsdpmodels.base import ModelError, TreeRequest
from dsdpmodels.files._gguf.conversion_cache import sha256_of
from dsdpmodels.files._hub import download as client
from dsdpmodels.files._hub.cache import BLOB_NOTES, DOWNLOADED, HubName, blob_lock, cache_folder
from dsdpmodels.files._store import State, remove, resolve, stored
from dsdpmodels.files.models_store import locate, pull
from dsdpmodels.loading import load_target
from tests.models.disks import bytes_in, use_disk
from tests.support.hub_server import allow_only, serve_hub
from tests.support.tiny_gguf import write_gguf
from tests.support.tiny_hf import write_folder

FOLDER = "acme/tiny"
SMALL = "acme/tiny:tiny-Q4_K_M.gguf"
LARGE = "acme/tiny:large/tiny-Q8_0.gguf"
NAMES = (FOLDER, SMALL, LARGE)


def weight_file(name):
    return name.partition(":")[2] or "model.safetensors"


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    """Two versions of a repository that holds three models."""
    roots = [tmp_path_factory.mktemp("version") for _ in range(2)]
    for number, root in enumerate(roots):
        folder = write_folder(root / FOLDER, seed=number)
        (folder / "large").mkdir()
        write_gguf(folder / weight_file(SMALL), seed=number)
        write_gguf(folder / weight_file(LARGE), seed=number + 2)
    return roots


@pytest.fixture(autouse=True)
def hub(versions, tmp_path, monkeypatch):
    use_disk(tmp_path, monkeypatch)
    with serve_hub(versions[0]) as server:
        allow_only(monkeypatch, server.url)
        yield server


def push(hub, version):
    hub.revisions[f"{len(hub.revisions):040x}"] = version


def interrupt_pull(name):
    """Return whether the download was interrupted. It is not if the weights are already cached."""

    def progress(stage, done, total):
        if 20_000 < done < total - 20_000:
            raise KeyboardInterrupt

    with suppress(KeyboardInterrupt):
        pull(name, progress)
        return False
    return True


def states():
    return {model.name: model.state for model in stored()}


def logits(name):
    return load_target(locate(name), cache_tokens=64).score([TreeRequest("s", [1, 2, 3])])[0].row(0).tobytes()


@pytest.mark.usual("3")
@pytest.mark.parametrize("examples", [3, 60])
def test_store_state_machine(examples, hub, versions, tmp_path, monkeypatch):
    names = st.sampled_from(NAMES)
    expected = {(x, root): logits(str(root / FOLDER / x.partition(":")[2])) for x in NAMES for root in versions}

    class Store(RuleBasedStateMachine):
        def __init__(self):
            super().__init__()
            self.root = Path(tempfile.mkdtemp(dir=tmp_path))
            use_disk(self.root, monkeypatch)
            self.pulled = {}
            self.started = set()
            self.push(0)

        @initialize(name=names)
        def first_pull(self, name):
            self.pull(name)

        @rule(number=st.integers(0, 1))
        def push(self, number):
            self.head = versions[number]
            push(hub, self.head)

        @rule(name=names)
        def pull(self, name):
            pull(name)
            self.started.add(name)
            self.pulled[name] = self.head

        @rule(name=names)
        def interrupt(self, name):
            self.started.add(name)
            if not interrupt_pull(name):
                self.pulled[name] = self.head

        @rule()
        def load(self):
            for name, version in self.pulled.items():
                assert logits(name) == expected[name, version]

        @rule(name=names)
        def remove(self, name):
            if name in self.started:
                before = bytes_in(self.root)
                assert remove(name).size == before - bytes_in(self.root)
                self.started.remove(name)
                self.pulled.pop(name, None)

        @invariant()
        def each_model_has_the_weights_of_its_last_pull(self):
            assert states() == {x: State.READY if x in self.pulled else State.INCOMPLETE for x in self.started}
            for name, version in self.pulled.items():
                source = version / FOLDER / weight_file(name)
                [file] = [each for each in resolve(name).files() if each.path.name == source.name]
                assert (file.size, file.digest()) == (source.stat().st_size, sha256_of(source))

        @invariant()
        def other_programs_can_read_the_cache(self):
            assert not scan_cache_dir(self.root / "cache").warnings

        def teardown(self):
            self.load()
            for name in NAMES:
                self.remove(name)
            assert bytes_in(self.root / "cache") == 0
            assert not list(self.root.glob("home/models/*/*"))

    run_state_machine_as_test(Store, settings=settings(max_examples=examples, stateful_step_count=15, derandomize=True))


@pytest.mark.parametrize(("first", "second"), [(FOLDER, SMALL), (SMALL, LARGE), (SMALL, FOLDER)])
def test_models_of_one_repository_are_independent(first, second, hub, versions):
    pull(first)
    push(hub, versions[1])
    files = pull(first)
    push(hub, versions[0])
    pull(second)
    assert locate(first) == files
    remove(second)
    assert locate(first) == files
    remove(first)
    assert not cache_folder(HubName(FOLDER)).exists()


@pytest.mark.parametrize("file", ["refs/main", "snapshots/*/config.json", "snapshots/*/*.safetensors", ".dsdp/*"])
@pytest.mark.parametrize("content", [b'{"width": 768,}', b"\xff\0", b'{"architectures": 5, "file": 5, "size": []}'])
def test_broken_entry_affects_only_itself(file, content):
    pull(FOLDER)
    broken = shutil.copytree(cache_folder(HubName(FOLDER)), cache_folder(HubName("a/broken")), symlinks=True)
    for path in broken.glob(file):
        path.write_bytes(content)
    assert states()[FOLDER] is State.READY
    remove("a/broken")
    assert not broken.exists()


@pytest.mark.parametrize("name", [FOLDER, SMALL])
@pytest.mark.parametrize("situation", ["same revision", "new revision", "no sizes", "huge"])
def test_pull_repairs_a_truncated_file(name, situation, hub, versions, monkeypatch):
    pull(name)
    os.truncate(resolve(name).files()[-1].path, 100_000)
    assert states() == {name: State.INCOMPLETE}
    with monkeypatch.context() as offline, pytest.raises(ModelError, match="HF_HUB_OFFLINE"):
        offline.setattr(constants, "HF_HUB_OFFLINE", True)
        pull(name)
    hub.sized = situation != "no sizes"
    if situation == "new revision":
        push(hub, versions[0])
    if situation == "huge":
        monkeypatch.setattr(client, "HUGE", 100_000)
    pull(name)
    assert resolve(name).files()[-1].path.read_bytes() == (versions[0] / FOLDER / weight_file(name)).read_bytes()


def test_partial_download_is_removable_unless_it_is_running(tmp_path):
    assert interrupt_pull(SMALL)
    [partial] = tmp_path.rglob("*.incomplete")
    lock = blob_lock(partial.with_name(partial.name.partition(".")[0]))
    with FileLock(lock), pytest.raises(ModelError, match="is being downloaded"):
        remove("acme/tiny:Q4_K_M")
    shutil.rmtree(cache_folder(HubName(FOLDER)) / BLOB_NOTES)  # as versions up to 0.5.0 left it
    assert states() == {FOLDER: State.INCOMPLETE}
    assert partial.stat().st_size == remove(FOLDER).size
    assert bytes_in(tmp_path) == 0


def test_other_branches_are_neither_served_nor_removed(hub, versions):
    folder = pull(FOLDER).path
    (cache_folder(HubName(FOLDER)) / "refs" / "step-1000").write_text(folder.name)
    push(hub, versions[0])
    pull(FOLDER)
    remove(FOLDER)
    assert stored() == []
    assert (folder / "model.safetensors").is_file()


@pytest.mark.parametrize("same_weights", [False, True])
@pytest.mark.parametrize("name", [FOLDER, SMALL])
def test_a_commit_that_another_program_pinned_is_kept(name, same_weights, hub, versions):
    push(hub, versions[0])
    download = functools.partial(hf_hub_download, FOLDER, revision=[*hub.revisions][-1], endpoint=hub.url)
    pinned = [Path(download(file)) for file in ("config.json", weight_file(name))]
    unfinished = cache_folder(HubName(FOLDER)) / "blobs" / "0123.incomplete"
    unfinished.write_bytes(b"abc")
    own = []
    for _ in range(2):
        push(hub, versions[not same_weights])
        pull(name)
        own += [file.path for file in resolve(name).files()]
    assert pinned[1] in remove(name).kept
    assert all(path.is_file() for path in (*pinned, unfinished))
    assert not any(path.exists() for path in own)
    assert stored() == [] and not scan_cache_dir(constants.HF_HUB_CACHE).warnings


def test_an_older_revision_from_an_earlier_release_is_removed(hub, versions):
    pull(FOLDER)
    push(hub, versions[1])
    pull(FOLDER)
    shutil.rmtree(cache_folder(HubName(FOLDER)) / DOWNLOADED)
    remove(FOLDER)
    assert not cache_folder(HubName(FOLDER)).exists()


def test_shared_blob_is_freed_with_its_last_user(tmp_path):
    from huggingface_hub.utils._shared_blobs import publish_blob_to_shared_store

    weights = (pull(FOLDER).path / "model.safetensors").resolve()
    size = weights.stat().st_size
    fork = shutil.copytree(cache_folder(HubName(FOLDER)), cache_folder(HubName("acme/fork")), symlinks=True)
    for blob in (weights, fork / "blobs" / weights.name):
        publish_blob_to_shared_store(blob_path=str(blob), xet_hash="a" * 64, cache_dir=fork.parent, expected_size=size)
    assert remove(FOLDER).size < size
    assert states() == {"acme/fork": State.READY}
    assert remove("acme/fork").size > size > bytes_in(tmp_path)


def test_xet_progress_counts_each_byte_once():
    from huggingface_hub.utils._xet_progress_reporting import XetDownloadProgressReporter

    steps = []
    bar = client.DownloadProgress(lambda stage, done, total: steps.append(done), 100)
    report = SimpleNamespace(
        total_bytes=100,
        total_bytes_completed=30,
        total_bytes_completion_rate=1,
        total_transfer_bytes_completed=20,
        total_transfer_bytes_completion_rate=1,
    )
    with XetDownloadProgressReporter(reconstruction_desc="", total=100, log_level=0, tqdm_class=bar.part) as reporter:
        reporter.update_progress(report)
    assert steps == [0, 30]

"""Downloads from real nodes over TLS on loopback, with an empty store and no hub."""

import errno
import io
import shutil
from contextlib import nullcontext
from functools import partial
from hashlib import sha256
from math import inf
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import MockClock

from dsdpmodels._download import obtain, obtain_layers
from dsdpmodels.base import ModelError
from dsdpmodels.files import _digest_cache, _peers
from dsdpmodels.files._hub import partial_download as hub_layers
from dsdpmodels.files._store import State, part_path, remove, stored
from dsdpmodels.files.models_store import locate, locate_text
from dsdproto.registry import CHUNK_BYTES, Role
from dsdproto.wire.messages import Error, Manifest, ManifestEntry, ManifestRequest, Range, RangeRequest
from reference_nodes.control.local_models import find_on_peers, weights_at
from reference_nodes.network.weights import client, server
from reference_nodes.network.weights import stream as _stream
from reference_nodes.network.weights.client import find_sources
from reference_nodes.paths import DEFAULT_NAME
from reference_nodes.trust.revoked import revoke
from tests.nodes.network.weight_cluster import run as run
from tests.support.hub_server import allow_only, serve_hub
from tests.support.members import restricted_identity
from tests.support.scripted_model import make_heavy, write_scripted_model
from tests.support.tiny_gguf import write_gguf

WEIGHTS = "model.safetensors"


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A model with four layers of three chunks each."""
    path = write_scripted_model(tmp_path_factory.mktemp("original") / "my", ["Hello."])
    make_heavy(path, 4, 4096)
    return path


@pytest.fixture
def folder(original, tmp_path):
    """A fresh copy of the model, whose digests are not cached yet."""
    return shutil.copytree(original, tmp_path / "hub" / "acme" / "my", copy_function=shutil.copy)


@pytest.fixture
def sent(monkeypatch):
    """Records the chunks of weights that sources send. ``fault(path, index, data)`` may replace one, or raise."""
    log = SimpleNamespace(chunks=[], fault=lambda path, index, data: data)
    read = server._read

    def logged(blob, request):
        data = read(blob, request)
        if getattr(blob, "name", "") != WEIGHTS:
            return data
        log.chunks.append((blob.parent, request.offset // CHUNK_BYTES))
        return log.fault(*log.chunks[-1], data)

    monkeypatch.setattr(server, "_read", logged)
    # With pipelining, a reset could discard chunks that were sent before the fault.
    monkeypatch.setattr("reference_nodes.network.weights.client.WINDOW", 1)
    return log


def disconnect(data):
    raise trio.BrokenResourceError


def fail_at(source, chunk, fault, path, index, data):
    """Apply ``fault`` to one chunk from one source, and pass all other chunks through."""
    return fault(data) if (path, index) == (source, chunk) else data


def has_weights_of(files, folder):
    return (files.path / WEIGHTS).read_bytes() == (folder / WEIGHTS).read_bytes()


@pytest.mark.usual("acme/my")
@pytest.mark.parametrize("name", ["my", "acme/my", "smollm2"])
def test_a_copy_is_listed_located_and_removed(run, folder, name):
    @run
    def _(cluster):
        cluster.share(name, folder)
        assert (locate_text(name, foreign=True).path / "tokenizer.json").is_file()
        assert has_weights_of(obtain(name), folder)

    assert [(each.name, each.state, each.external) for each in stored()] == [(name, State.READY, False)]
    assert locate(name).name == name
    assert remove(name).size > (folder / WEIGHTS).stat().st_size
    assert stored() == []


@pytest.mark.parametrize(
    ("name", "requested"), [("my", "my"), ("ollama:my:1b", "ollama:my:1b"), ("acme/my:my-F32.gguf", "acme/my:F32")]
)
@pytest.mark.slow
def test_a_float_gguf_file_is_fetched_whole_even_for_a_stage(run, tmp_path, name, requested):
    gguf = write_gguf(tmp_path / "my model.gguf", layers=2)

    @run
    def _(cluster):
        cluster.share(name, gguf)
        files = obtain_layers(requested, lambda _: range(1, 2))
        assert (files.name, files.gguf.read_bytes()) == (name, gguf.read_bytes())

    assert [each.name for each in stored()] == [name]


def test_a_stage_fetches_only_its_layers(run, folder, sent):
    @run
    def _(cluster):
        cluster.share("my", folder)
        files = obtain_layers("my", lambda _: range(2, 3))
        assert not hub_layers.missing(files.path, range(2, 3))
        assert len(set(sent.chunks)) <= 6
        assert weights_at("my") == weights_at(str(folder))
        assert has_weights_of(obtain("my"), folder)


@pytest.mark.parametrize("fault", [disconnect, lambda data: b"x" * len(data)])
def test_another_source_continues_after_a_fault(run, folder, sent, tmp_path, fault):
    second = shutil.copytree(folder, tmp_path / "second")
    sent.fault = partial(fail_at, folder, 5, fault)

    @run
    def _(cluster):
        cluster.share("my", folder)
        cluster.share("my", second, Role.VERIFIER)
        assert has_weights_of(obtain("my"), folder)

    assert min(index for path, index in sent.chunks if path == second) == 5


def test_an_interrupted_download_resumes(run, folder, sent):
    @run
    def _(cluster):
        cluster.share("my", folder)
        intact = sent.fault
        sent.fault = partial(fail_at, folder, 5, disconnect)
        with pytest.raises(ModelError, match="--share-weights"):
            obtain("my")
        assert [each.ready for each in stored()] == [False]
        sent.fault = intact
        sent.chunks.clear()
        assert has_weights_of(obtain("my"), folder)
        assert sent.chunks[0] == (folder, 5)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.slow
def test_the_hub_is_asked_only_if_peers_fail(run, folder, sent, monkeypatch, fails):
    if fails:
        sent.fault = partial(fail_at, folder, 5, disconnect)

    @run
    def _(cluster):
        with serve_hub(folder.parents[1]) as hub:
            allow_only(monkeypatch, hub.url)
            cluster.share("acme/my", folder)
            assert not hub_layers.missing(obtain_layers("acme/my", lambda _: range(3)).path, range(3))
            assert has_weights_of(obtain("acme/my"), folder)
            assert bool(hub.requests) == fails


@pytest.mark.slow
def test_a_copy_is_replaced_by_the_desired_version(run, folder, tmp_path):
    new = write_scripted_model(tmp_path / "new" / "my", ["Goodbye."])

    @run
    def _(cluster):
        cluster.share("my", folder)
        obtain("my")
        cluster.share("my", new)
        find_on_peers("my", weights_at(str(new)))
        assert has_weights_of(obtain("my"), new)


def test_a_drafter_gets_draft_weights_but_only_the_tokenizer_of_a_target(run, folder, tmp_path):
    @run
    def _(cluster):
        cluster.identity = restricted_identity(cluster.testbed, Role.DRAFTER)
        cluster.share("target", write_gguf(tmp_path / "target.gguf"))
        assert {path.suffix for path in locate_text("target").path.iterdir()} == {".json"}
        with pytest.raises(ModelError):
            obtain("target")
        cluster.share("draft", folder, is_target=False)
        assert has_weights_of(obtain("draft"), folder)


@pytest.mark.parametrize("fault", ["limited source", "other model", "../a.gguf", "model.py", "dsdp-model.json"])
def test_untrusted_manifests_are_ignored(run, folder, fault):
    @run
    def _(cluster):
        roles = [Role.VERIFIER] if fault == "limited source" else []
        extra = {fault: folder / "config.json"} if "." in fault else {}
        cluster.share("other" if fault == "other model" else "my", folder, *roles, extra=extra)
        with pytest.raises(ModelError):
            obtain("my")

    assert not part_path("my").parent.exists()


@pytest.mark.parametrize("who", ["source", "fetcher"])
def test_revoked_nodes_exchange_nothing(run, folder, who):
    @run
    def _(cluster):
        request = ManifestRequest(model="my", weights=1)
        node = cluster.share("my", folder, Role.VERIFIER)
        assert len(cluster.find(request)) == 1
        edition = revoke(cluster.testbed.cluster, node.node_id if who == "source" else cluster.identity.node_id)
        (cluster.identity if who == "source" else node.identity).trust_store.add(edition)
        assert cluster.find(request) == []


def test_disk_space_is_checked_before_the_weights(run, folder, sent, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=2_000_000))

    @run
    def _(cluster):
        cluster.share("my", folder)
        with pytest.raises(ModelError, match="has 2 MB left"):
            obtain("my")

    assert sent.chunks == [(folder, 0)]


def test_the_fetcher_waits_while_a_source_hashes(run, folder, monkeypatch):
    stages = []
    monkeypatch.setattr(_peers._sources, "sleep", lambda seconds: setattr(server, "INDEX_WAIT_S", 60.0))
    monkeypatch.setattr(server, "INDEX_WAIT_S", 0.0)

    @run
    def _(cluster):
        cluster.share("my", folder)
        assert has_weights_of(obtain("my", lambda stage, *_: stages.append(stage)), folder)

    assert list(dict.fromkeys(stages)) == ["waiting for a peer to hash its files", "downloading"]


def test_the_wait_for_a_hashing_source_is_bounded(run, folder, monkeypatch):
    slept = []
    monkeypatch.setattr(_peers._sources, "sleep", lambda seconds: slept.append(25.0))
    monkeypatch.setattr(_peers._sources, "monotonic", lambda: sum(slept))
    monkeypatch.setattr(server, "INDEX_WAIT_S", 0.0)

    @run
    def _(cluster):
        cluster.share("acme/my", folder)
        assert _peers._sources.find_model("acme/my", lambda *_: None) is None

    assert sum(slept) == 75


def test_a_source_with_a_full_disk_hashes_once_and_warns(folder, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(_peers._index, "MIN_CACHED_BYTES", 0)
    monkeypatch.setattr(_digest_cache, "note", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    first, second = Mock(), Mock()
    assert _peers.index_file(WEIGHTS, folder / WEIGHTS, first) == _peers.index_file(WEIGHTS, folder / WEIGHTS, second)
    assert first.called and not second.called
    assert [record.levelname for record in caplog.records] == ["WARNING"]


@pytest.mark.parametrize("chunk_s", [(4.0, 0.01), (0.01, 4.0), (1.0, 4.0, 0.5), (1.0, 1.1)])
def test_a_download_ends_up_at_its_fastest_source(monkeypatch, chunk_s):
    count = 40
    chunks = [bytes([number]) * CHUNK_BYTES for number in range(count)]
    digests = b"".join(sha256(chunk).digest() for chunk in chunks)
    entry = ManifestEntry(name=WEIGHTS, size=count * CHUNK_BYTES, digest=bytes(32), chunks=sha256(digests).digest())
    used = []
    monkeypatch.setattr(_peers._sources, "monotonic", lambda: sum(used))

    def read(seconds, requests, on_data):
        for request in requests:
            used.extend([seconds] * (request.digest == entry.digest))
            on_data(request, chunks[request.offset // CHUNK_BYTES] if request.digest == entry.digest else digests)

    rates = {_peers.Source("peer", True, None, partial(read, seconds)): inf for seconds in chunk_s}
    out = io.BytesIO()
    _peers._sources.PeerFile("my", entry, rates).read_all(out, lambda offset: None)
    assert out.getvalue() == b"".join(chunks) and len(used) == count
    assert sum(used) <= 1.1 * count * min(chunk_s) + 4 * (len(chunk_s) - 1)


def test_an_open_download_ends_when_sharing_stops(run, folder, monkeypatch):
    monkeypatch.setattr(server, "GRANT_TTL_S", -1.0)
    monkeypatch.setattr(client, "WINDOW", 1)

    @run
    def _(cluster):
        node = cluster.share("my", folder)
        (source,) = cluster.find(ManifestRequest(model="my", weights=1))
        request = RangeRequest(model="my", digest=source.manifest.files[0].digest, offset=0, length=1)
        received = []

        def requests():
            yield request
            node.weights.lookup = lambda name: None
            yield request

        with pytest.raises(_peers.SourceFailed):
            source.read(requests(), lambda request, data: received.append(data))
        assert len(received) == 1


def test_revocation_closes_an_idle_connection(run, folder, monkeypatch):
    monkeypatch.setattr(_stream, "STALL_TIMEOUT_S", inf)

    @run
    def _(cluster):
        node = cluster.share("my", folder)

        async def wait_for_the_end():
            async with client.connect(cluster.identity, ("127.0.0.1", node.port)) as (_, stream):
                await stream.send(ManifestRequest(model="my", weights=0))
                await stream.receive(Manifest)
                node.identity.trust_store.add(revoke(cluster.testbed.cluster, cluster.identity.node_id))
                await stream.receive(Manifest)

        with pytest.raises(_peers.SourceFailed):
            trio.from_thread.run(wait_for_the_end)


@pytest.mark.parametrize(("busy", "link_share"), [(False, 1.0), (True, 0.25)])
def test_a_busy_source_leaves_a_slow_link_mostly_free(monkeypatch, busy, link_share):
    chunk_s = 2.0
    request = RangeRequest(model="my", digest=bytes(32), offset=0, length=1)
    grant = server._Grant(Manifest(model="my", files=()), {request.digest: b"x"}, inf)
    source = server.WeightsServer()
    source.is_busy = lambda: busy
    source._authorize = AsyncMock(return_value=grant)
    stream = SimpleNamespace(send=lambda message: trio.sleep(chunk_s))
    stream.receive = AsyncMock(side_effect=[request] * 3 + [Mock(Error)])
    monkeypatch.setattr(trio.to_thread, "run_sync", AsyncMock(return_value=b"x"))

    async def main():
        await source._respond(stream, SimpleNamespace(certificate=object()), lambda certificate: False)
        return trio.current_time()

    assert 3 * chunk_s / trio.run(main, clock=MockClock(autojump_threshold=0)) == pytest.approx(link_share, 0.01)


def test_a_source_is_named_after_its_machine(run, folder):
    @run
    def _(cluster):
        node = cluster.share("my", folder)
        requested = cluster.identity, [("127.0.0.1", node.port)], ManifestRequest(model="my", weights=0)
        assert [source.name for source in find_sources(*requested, {node.node_id: "desk"})] == ["desk"]
        assert [source.name for source in find_sources(*requested, {node.node_id: DEFAULT_NAME})] == ["127.0.0.1"]


def test_a_damaged_download_is_not_shared(tmp_path):
    blob = tmp_path / f"sha256-{'0' * 64}"
    blob.write_bytes(b"weights")
    with pytest.raises(ModelError, match="damaged"):
        _peers.index_file("model.gguf", blob, lambda: None)


@pytest.mark.parametrize("busy", [False, True])
@pytest.mark.slow
def test_a_source_limits_its_rate_only_during_responses(run, folder, monkeypatch, busy):
    sleep = AsyncMock()
    monkeypatch.setattr(server, "trio", SimpleNamespace(**vars(trio) | {"sleep": sleep}))
    monkeypatch.setattr(server, "BUSY_PAUSE_FACTOR", 0.0)
    monkeypatch.setattr(server, "BUSY_HASHED_BYTES_PER_S", float("inf"))

    @run
    def _(cluster):
        cluster.share("my", folder).weights.is_busy = lambda: busy
        obtain("my")

    paced_bytes = sum(call.args[0] for call in sleep.await_args_list) * server.BUSY_BYTES_PER_S
    assert paced_bytes == pytest.approx(busy * (folder / WEIGHTS).stat().st_size, rel=0.2)


def test_small_files_are_hashed_once_until_they_change(tmp_path):
    """A request that times out would otherwise start over at each retry."""
    path = tmp_path / "shard.safetensors"
    chunks = []
    for content in (b"old", b"longer"):
        path.write_bytes(content)
        for _ in range(2):
            entry, _ = _peers.index_file(path.name, path, lambda: chunks.append(1))
            assert entry.digest == sha256(content).digest()
    assert len(chunks) == 2


@pytest.mark.parametrize(("bits_per_s", "arrives"), [(50e3, True), (10e3, False)])
def test_a_range_may_take_any_time_while_it_makes_progress(bits_per_s, arrives):
    near, far = trio.testing.memory_stream_pair()
    send_all, message = near.send_all, Range(data=bytes(CHUNK_BYTES))

    async def slow(data):
        for start in range(0, len(data), 1000):
            await trio.sleep(8000 / bits_per_s)
            await send_all(data[start : start + 1000])

    async def transfer():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_stream.MessageStream(near).send, message)
            assert await _stream.MessageStream(far).receive(Range) == message

    near.send_all = slow
    times_out = pytest.raises(ExceptionGroup, check=lambda group: group.subgroup(trio.TooSlowError))
    with nullcontext() if arrives else times_out:
        trio.run(transfer, clock=MockClock(autojump_threshold=0))

"""The disk cache's files: limits, cleanup, scaling and the option that sizes them."""

import os
import tracemalloc
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.state._disk import DiskWork, Item, Read, Renew, Supersede, Use, Write
from dsdproto.state.names import KvFormat
from reference_nodes.disk_cache import files, store
from reference_nodes.disk_cache.settings import parse_size
from reference_nodes.disk_cache.usage import ANY_CLIENT, HALF_LIFE_S, USAGE_BYTES, Usage

FORM = KvFormat(bytes(32), "layout=test\n", 72)
FILE_BYTES = 100 + USAGE_BYTES
NOW = 1_800_000_000


def open_store(home, max_bytes=10**6, max_retention_s=86400, now=NOW, **options):
    return store.DiskStore(home / files.FOLDER / "default", max_bytes, max_retention_s, lambda: now, **options)


def name(number):
    return number.to_bytes(32)


def write(disk, numbers, model="m", client=None, seconds=1000, **fields):
    """Store blocks, of which those with higher numbers are worth slightly more."""
    writes = [Write(Item(name(each)), bytes(72), seconds, Use(client, 1 + each / 1000), **fields) for each in numbers]
    return [disk.run(DiskWork(model, FORM, each)) for each in writes]


def use(disk, numbers, client=None):
    disk.run(DiskWork("m", FORM, Renew(tuple(Item(name(each)) for each in numbers), 1000, Use(client))))


def read(disk, numbers, model="m"):
    return len(disk.run(DiskWork(model, FORM, Read(tuple(map(name, numbers)), 100))).blocks)


@pytest.mark.parametrize(
    ("options", "kept"),
    [
        ({}, 5),
        ({"max_bytes": 5 * FILE_BYTES // 2}, 2),
        ({"max_bytes": 0}, 0),
        ({"max_retention_s": 60}, 0),
        ({"now": NOW - 10**6}, 0),
    ],
)
def test_startup_applies_the_limits_and_removes_incomplete_files(tmp_path, options, kept):
    write(open_store(tmp_path), range(5))
    disk = open_store(tmp_path, **options)
    folder = files.model_folder(disk.root, "m")
    (folder / files.TEMPORARY).write_bytes(bytes(FILE_BYTES))
    (folder / "notes.txt").write_text("mine")
    disk.sweep()
    assert read(disk, reversed(range(5))) == kept
    assert disk.stats.bytes == files.total_size(tmp_path) == kept * FILE_BYTES
    assert (folder / "notes.txt").read_text() == "mine"


@pytest.mark.parametrize(
    ("option", "free_gb", "limit_gb"), [("auto", 50, 5), ("auto", 900, 20), ("auto", 0.5, 0), ("30GB", 11, 10)]
)
def test_size_follows_the_free_space(tmp_path, monkeypatch, option, free_gb, limit_gb):
    monkeypatch.setattr(store.shutil, "disk_usage", lambda _: SimpleNamespace(free=int(free_gb * 1e9)))
    disk = open_store(tmp_path, parse_size(option))
    assert write(disk, [0]) == [limit_gb > 0]
    assert disk.stats.max_bytes == limit_gb * 1e9
    assert ("free space" in (disk.stats.paused or "")) == (limit_gb == 0)


def test_renewed_file_is_no_longer_a_candidate_for_eviction(tmp_path):
    disk = open_store(tmp_path, 3 * FILE_BYTES)
    write(disk, range(4))
    use(disk, [1])
    write(disk, [4])
    assert read(disk, [1, 3, 4, 2]) == 3


@pytest.mark.parametrize(
    ("kind", "key", "stem"),
    [
        (
            "block",
            "66ec3d76a3f60be08b858ce925f6728a6c1c8f729aff87acb915d086e71e2145",
            "3a55c5902bf53416235c884d33c2defc",
        ),
        (
            "checkpoint",
            "51a6b2df7ad7d3ac9d19d335ca05a5e01a6e1f561a37e22128140244afec9d8f",
            "c5cf39d1b08a833f14606da88ba3410c",
        ),
    ],
)
def test_key_and_file_name_known_answers(tmp_path, kind, key, stem):
    """The values are from `openssl kdf`, with HKDF-SHA256 in the mode EXPAND_ONLY."""
    files.BlockFile(tmp_path, Item(bytes(range(32)), kind == "checkpoint"), 5).write(b"state", Usage(0), NOW)
    data = (tmp_path / f"{stem}.kv").read_bytes()
    assert AESGCM(bytes.fromhex(key)).decrypt(data[:12], data[12:33], None) == b"state"


@pytest.mark.parametrize("size", [1, 31, 32, 33, 100])
def test_chunked_read_returns_only_authentic_data(tmp_path, monkeypatch, size):
    monkeypatch.setattr(files, "CHUNK_BYTES", 32)
    file = files.BlockFile(tmp_path, Item(name(0)), size)
    file.write(bytes(range(size)), Usage(0), NOW)
    buffer, data = memoryview(bytearray(file.size)), file.path.read_bytes()
    assert file.read_into(buffer) == bytes(range(size))
    for at in range(0, file.size - USAGE_BYTES, 7):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            file.path.write_bytes(damaged)
            assert file.read_into(buffer) is None


@given(st.floats(0, 1e6), st.booleans(), st.integers(0, ANY_CLIENT), st.integers(0, USAGE_BYTES - 1))
def test_usage_round_trips_and_a_damaged_record_matches_every_client(score, pinned, clients, at):
    usage = Usage(score, 600, pinned, clients)
    data = bytearray(usage.pack())
    assert Usage.unpack(data, NOW) == usage
    data[at] ^= 1
    assert Usage.unpack(data, NOW).clients == Usage.unpack(data[:at], NOW).clients == ANY_CLIENT


@pytest.mark.parametrize(("half_lives", "evicted"), [(1.9, False), (2.1, True)])
def test_four_uses_outweigh_one_for_two_half_lives(tmp_path, half_lives, evicted):
    disk = open_store(tmp_path)
    write(disk, [0], seconds=86400)
    for _ in range(3):
        use(disk, [0])
    restarted = open_store(tmp_path, FILE_BYTES, now=NOW + half_lives * HALF_LIFE_S)
    assert (write(restarted, [1]), read(restarted, [0])) == ([evicted], not evicted)


def test_cheap_model_is_evicted_first(tmp_path):
    write(open_store(tmp_path), [0], "slow", position_s=1.0)
    disk = open_store(tmp_path, 2 * FILE_BYTES)
    assert all(write(disk, range(1, 5), "fast", position_s=0.1))
    assert (read(disk, [0], "slow"), read(disk, [4, 3], "fast")) == (1, 1)


def test_pinned_item_is_not_superseded(tmp_path):
    disk = open_store(tmp_path)
    write(disk, [0], pinned=True)
    write(disk, [1])
    use(disk, [0, 1])
    disk.run(DiskWork("m", FORM, Supersede((Item(name(0)), Item(name(1))))))
    assert read(disk, [0, 1]) == 1


def test_write_budget_outlasts_a_restart_and_ends_after_a_day(tmp_path):
    budget = {"daily_write_bytes": 3 * FILE_BYTES}
    write(open_store(tmp_path, **budget), [0, 1])
    disk = open_store(tmp_path, now=NOW + 500, **budget)
    assert (write(disk, [2, 3]), read(disk, range(4))) == ([True, False], 3)
    assert "--disk-cache-writes" in disk.stats.paused
    disk = open_store(tmp_path, now=NOW + 86400, **budget)
    assert write(disk, range(4)) == [True, True, True, False]


def test_clock_set_back_keeps_files_for_their_retention(tmp_path):
    write(open_store(tmp_path), [0], seconds=86400)
    disk = open_store(tmp_path, now=NOW - 3600)
    disk.sweep()
    assert read(disk, [0]) == 1
    assert read(open_store(tmp_path, now=NOW - 3600 + 86401), [0]) == 0


def test_clear_spares_only_what_the_client_never_used(tmp_path):
    disk = open_store(tmp_path)
    for number, client in enumerate([b"mine", None, b"other", b"other"]):
        write(disk, [number], client=client)
    use(disk, [2], b"mine")
    assert open_store(tmp_path).clear([b"absent", b"mine"]) == 3 * FILE_BYTES
    assert read(disk, [3]) == 1


def test_running_store_notices_a_cleared_model(tmp_path):
    disk = open_store(tmp_path)
    write(disk, range(3))
    write(disk, range(2), "other")
    os.utime(disk.root, (1, 1))  # File times are coarser than this test.
    disk.sweep()
    assert files.clear(tmp_path, "m".__eq__) == 3 * FILE_BYTES
    disk.sweep()
    assert (disk.stats.bytes, read(disk, [0]), read(disk, [0], "other")) == (2 * FILE_BYTES, 0, 1)
    assert write(disk, [0]) == [True]


def test_lookup_and_memory_do_not_grow_with_the_number_of_files(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "EVICTION_BATCH", 32)
    peaks = []
    for count in (100, 1000):
        write(open_store(tmp_path), range(count))
        disk = open_store(tmp_path, (count - 1) * FILE_BYTES)
        tracemalloc.start()
        disk.sweep()
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 2 * peaks[0]
    monkeypatch.delattr(files, "entries")  # A lookup lists nothing.
    assert read(disk, range(1, 51)) == 50


@pytest.mark.parametrize(("text", "size"), [("OFF", 0), ("0", 0), ("1.5 GB", 15e8), ("2g", 2e9), ("1MiB", 1 << 20)])
def test_sizes(text, size):
    assert parse_size(text) == size


@given(st.text("0123456789.-e _"), st.sampled_from(["", "x", "B", "GBs"]))
def test_size_without_a_known_unit_is_refused(number, unit):
    with pytest.raises(ValueError, match="500MB"):
        parse_size(f"1{number}{unit}")

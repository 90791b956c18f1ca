"""The disk cache's files: limits, cleanup, scaling and the option that sizes them."""

import os
import tracemalloc
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.state._disk import DiskWork, Item, Read, Renew, Write
from dsdproto.state.names import KvFormat
from reference_nodes._disk_cache import files, store
from reference_nodes._disk_cache.settings import parse_size

FORM = KvFormat(bytes(32), "layout=test\n", 72)
FILE_BYTES = 100
NOW = 1_800_000_000


def open_store(home, max_bytes=10**6, max_retention_s=86400, now=NOW):
    return store.DiskStore(home / files.FOLDER / "default", max_bytes, max_retention_s, lambda: now)


def name(number):
    return number.to_bytes(32)


def write(disk, numbers, model="m"):
    return [disk.run(DiskWork(model, FORM, Write(Item(name(each)), bytes(72), 1000 + each))) for each in numbers]


def read(disk, numbers, model="m"):
    return len(disk.run(DiskWork(model, FORM, Read(tuple(map(name, numbers)), 100))).blocks)


@pytest.mark.parametrize(
    ("options", "kept"),
    [({}, 5), ({"max_bytes": 250}, 2), ({"max_bytes": 0}, 0), ({"max_retention_s": 60}, 0), ({"now": NOW - 10**6}, 0)],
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


def test_renewed_file_is_no_longer_a_candidate_for_eviction(tmp_path):
    disk = open_store(tmp_path, 3 * FILE_BYTES)
    write(disk, range(4))
    disk.run(DiskWork("m", FORM, Renew(((Item(name(1)), 5000),))))
    write(disk, [4])
    assert read(disk, [1, 3, 4, 2]) == 3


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
    monkeypatch.delattr(store, "node_entries")  # A lookup lists nothing.
    assert read(disk, range(1, 51)) == 50


@pytest.mark.parametrize(("text", "size"), [("OFF", 0), ("0", 0), ("1.5 GB", 15e8), ("2g", 2e9), ("1MiB", 1 << 20)])
def test_sizes(text, size):
    assert parse_size(text) == size


@given(st.text("0123456789.-e _"), st.sampled_from(["", "x", "B", "GBs"]))
def test_size_without_a_known_unit_is_refused(number, unit):
    with pytest.raises(ValueError, match="500MB"):
        parse_size(f"1{number}{unit}")

"""The llama.cpp backend's own logic: mapping trees to sequences, session caches and struct layouts."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdpmodels import cores
from dsdpmodels.base import CacheFull, Counters
from dsdpmodels.llamacpp import library
from dsdpmodels.llamacpp.engine import Forward, padded
from dsdpmodels.llamacpp.model import Row
from dsdpmodels.llamacpp.sessions import STEP, Sessions
from dsdpmodels.llamacpp.structs import CONTEXT_LAYOUTS, ModelParams, fits
from dsdpmodels.llamacpp.trees import closure, lay_out, split


@st.composite
def trees(draw: st.DrawFn) -> tuple[list[int], list[int]]:
    """Generate (parent of each draft node, nodes whose logits are requested). Node 0 is the end of the prefix."""
    size = draw(st.integers(0, 40))
    parents = [draw(st.integers(0, node)) for node in range(size)]
    return parents, sorted(draw(st.sets(st.integers(0, size), min_size=1)))


def ancestors(parents: Sequence[int], node: int) -> list[int]:
    """The node and its ancestors but 0."""
    found = []
    while node:
        found.append(node)
        node = parents[node - 1]
    return found


@given(trees())
def test_each_leaf_sees_its_path_and_nothing_else(tree: tuple[list[int], list[int]]) -> None:
    parents, wanted = tree
    nodes = closure(parents, wanted)
    assert set(nodes) == {0}.union(*(ancestors(parents, node) for node in wanted))
    # The longest path (trunk) is one llama.cpp sequence. Each leaf among the other nodes (twigs) forks a new one.
    layout = lay_out(parents, nodes)
    assert sorted(layout.trunk + layout.twigs) == nodes and layout.twigs == sorted(layout.twigs)
    assert [0, *reversed(ancestors(parents, layout.trunk[-1]))] == layout.trunk
    assert len(layout.trunk) == 1 + max(len(ancestors(parents, node)) for node in nodes)
    seen = [set(layout.trunk[1:fork]) for fork in layout.forks]
    for node, leaves in layout.seen_by.items():
        assert leaves
        for leaf in leaves:
            seen[leaf].add(node)
    leaves = [node for node in layout.twigs if node not in {parents[other - 1] for other in layout.twigs}]
    assert sorted(map(sorted, seen)) == sorted(sorted(ancestors(parents, leaf)) for leaf in leaves)


@given(trees(), st.integers(1, 6))
def test_a_large_tree_is_computed_in_parts(tree: tuple[list[int], list[int]], max_forks: int) -> None:
    parents, wanted = tree
    parts = list(split(parents, wanted, max_forks))
    assert set().union(*parts) == set(closure(parents, wanted))
    assert all(part == closure(parents, part) and len(lay_out(parents, part).forks) <= max_forks for part in parts)
    assert lay_out(parents, parts[-1]).trunk == lay_out(parents, closure(parents, wanted)).trunk


@given(st.lists(st.booleans(), min_size=1, max_size=9), st.integers(1, 12))
def test_inputs_and_outputs_are_padded_to_the_minimum_batch_size(wanted: list[bool], min_rows: int) -> None:
    rows = [Row(7, position, (0,), wants) for position, wants in enumerate(wanted)]
    full = padded(rows, min_rows)
    assert len(full) == max(len(rows), min_rows)
    assert [row._replace(wanted=False) for row in full[: len(rows)]] == [row._replace(wanted=False) for row in rows]
    assert all(now.wanted for now, then in zip(full, rows) if then.wanted)
    with_logits = sum(row.wanted for row in full)
    assert with_logits == (max(sum(wanted), min_rows) if any(wanted) else 0)
    assert all(0 not in row.sequences for row in full[len(rows) :])


@given(st.integers(0, 300), st.integers(0, 90), st.integers(1, 40), st.sampled_from([0, 64, 512]))
def test_rows_are_split_into_batches(num_prefill: int, num_outputs: int, max_rows: int, max_prefill_rows: int) -> None:
    rows = [Row(7, position, (0,), position >= num_prefill) for position in range(num_prefill + num_outputs)]
    batches = list(Forward(1, max_rows, bulk=max_prefill_rows).pieces(rows))
    assert [row for batch in batches for row in batch] == rows and all(batches)
    for batch in batches:
        assert len(batch) <= (max_prefill_rows or max_rows) and sum(row.wanted for row in batch) <= max_rows
    if not max_prefill_rows:
        sizes = [len(batch) for batch in batches]
        assert len(sizes) == -(-len(rows) // max_rows) and max(sizes, default=0) - min(sizes, default=0) <= 1


class CountingCache:
    """A cache that counts what is open."""

    open = 0

    def __init__(self, positions: int) -> None:
        self.positions, self.held = positions, 0
        CountingCache.open += positions

    def __del__(self) -> None:
        CountingCache.open -= self.positions

    def clear(self) -> None:
        self.held = 0

    def copy_from(self, other: CountingCache, sequence: int) -> None:
        assert other.held <= self.positions and self.held == 0 == sequence
        self.held = other.held


def state(sessions: Sessions[CountingCache]) -> dict[int, tuple[int, int]]:
    """Which object each session is, and how many positions it has."""
    found = {key: sessions.get(key) for key in range(6)}
    return {key: (id(session), session.context.positions) for key, session in found.items() if session}


@given(st.lists(st.tuples(st.sets(st.integers(0, 5), min_size=1, max_size=3), st.integers(1, 3000), st.booleans())))
def test_caches_stay_within_their_memory(steps: list[tuple[set[int], int, bool]]) -> None:
    cells, counters = 4096, Counters()
    CountingCache.open = 0
    sessions = Sessions(CountingCache, cells, counters)
    for keys, need, leave in steps:
        before = state(sessions)
        try:
            found = sessions.reserve(dict.fromkeys(sorted(keys), need))
        except CacheFull:
            assert sum(max(need, before.get(key, (0, 0))[1]) for key in keys) > cells - 3 * STEP
            assert state(sessions) == before
            continue
        for key, session in zip(sorted(keys), found):
            assert session is sessions.get(key) and session.context.positions >= need
            assert before.get(key, (id(session),))[0] == id(session)
            assert session.context.held == len(session.chain)
            session.chain = [1] * need
            session.context.held = need
        assert sessions.free >= 0 and CountingCache.open <= cells
        if leave:
            sessions.drop(min(keys))


def test_least_recently_used_session_is_evicted() -> None:
    counters = Counters()
    sessions = Sessions(CountingCache, 1536, counters)
    for key in "abcab":
        sessions.reserve({key: 1})
    sessions.reserve({"d": 1})
    assert [key for key in "abcd" if sessions.get(key)] == ["a", "b", "d"] and counters.evictions == 1


def test_layouts_are_detected_from_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("xllamacpp")
    loaded = library.load_library()
    detected = loaded.llama_context_default_params.restype
    assert detected in CONTEXT_LAYOUTS and fits(loaded.llama_model_default_params())
    raw = bytes(loaded.llama_context_default_params()) + bytes(64)
    assert all(fits(layout.from_buffer_copy(raw)) == (layout is detected) for layout in CONTEXT_LAYOUTS)
    assert not fits(ModelParams.from_buffer_copy(b"\1" * ctypes.sizeof(ModelParams)))
    monkeypatch.setattr(library, "CONTEXT_LAYOUTS", [layout for layout in CONTEXT_LAYOUTS if layout is not detected])
    library.load_library.cache_clear()
    try:
        with pytest.raises(library.LibraryError, match=r"an unknown layout; .* install .*\[gguf\]'"):
            library.load_library()
    finally:
        loaded.llama_context_default_params.restype = detected
        monkeypatch.undo()
        library.load_library.cache_clear()


def test_without_the_package_the_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(library, "PACKAGE", "no_such_package")
    library.load_library.cache_clear()
    assert not library.installed()
    with pytest.raises(library.LibraryError, match=r"not installed; run: .* install .*\[gguf\]'"):
        library.load_library()


def test_a_quota_and_the_environment_bound_the_threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    quota = tmp_path / "cpu.max"
    for text, limit in (("150000 100000\n", 2), ("max 100000\n", 1 << 16), ("5000 100000", 1)):
        quota.write_text(text)
        assert cores._quota(quota) == limit
    assert cores._quota(tmp_path / "none") == 1 << 16
    monkeypatch.setenv("OMP_NUM_THREADS", "3,1")
    assert cores.usual_threads() == 3
    for value in ("", "0", "many"):
        monkeypatch.setenv("OMP_NUM_THREADS", value)
        assert 1 <= cores.usual_threads() <= cores.physical_cores()

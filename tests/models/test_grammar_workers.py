"""Grammars run in worker processes, so one that exceeds its limits fails only its own request."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest

from dsdpmodels.grammar import OverBudget, _workers, check_grammar
from dsdpmodels.grammar._workers import BYTE_VOCAB_SIZE, MAX_IDLE_WORKERS, Workers
from dsdproto.registry import GrammarKind
from dsdproto.sampling.grammar import GrammarError, GrammarMatcher

STOP_TOKEN = BYTE_VOCAB_SIZE - 1
EXPLOSIVE_REGEX = "a?" * 60_000
"""The library allocates gigabytes for this pattern's first mask, and aborts if that fails."""
EXPLOSIVE_LARK = 'start: p::0x0\np::_: "" %if is_ones([0:40])\n' + "".join(
    f' | "a" p::set_bit({bit}) %if bit_clear({bit})\n' for bit in range(40)
)


@pytest.fixture(scope="module")
def workers() -> Workers:
    return Workers(None, BYTE_VOCAB_SIZE, 0.4)


def regex(workers: Workers, pattern: str) -> GrammarMatcher:
    return workers.open(GrammarKind.REGEX, pattern.encode(), (STOP_TOKEN,))


def allowed_bytes(matcher: GrammarMatcher, text: str) -> bytes:
    return bytes(np.flatnonzero(matcher.allowed(text.encode())[:256]).tolist())


@pytest.mark.parametrize(
    ("kind", "text"), [(GrammarKind.REGEX, EXPLOSIVE_REGEX), (GrammarKind.LARK, EXPLOSIVE_LARK)], ids=["re", "lark"]
)
def test_every_kind_is_tried_with_its_first_mask(kind: GrammarKind, text: str) -> None:
    with pytest.raises(OverBudget, match=r"0\.8 s of CPU time to compile, or more than 96 MiB"):
        check_grammar(kind, text.encode())
    check_grammar(GrammarKind.REGEX, b"a+")


def test_grammar_over_its_limit_mid_response_fails_alone(workers: Workers) -> None:
    other = regex(workers, "x[yz]")
    late = workers.open(GrammarKind.LARK, EXPLOSIVE_LARK.replace("start:", "start: /[bc]{30}/").encode(), (STOP_TOKEN,))
    assert allowed_bytes(late, "b" * 9) == b"bc"
    with pytest.raises(OverBudget, match="50 ms of CPU time per token"):
        late.allowed(b"b" * 30)
    with pytest.raises(OverBudget):
        late.allowed(b"b")
    assert allowed_bytes(other, "x") == b"yz"


def test_masks_have_a_budget_on_average(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each mask takes 0.2 s, which is within the limit for a single mask."""
    matcher, ask, num_masks = regex(workers, "a*"), workers.ask, 0
    monkeypatch.setattr(workers, "ask", lambda *what: ask(*what)._replace(seconds=0.2))
    with pytest.raises(OverBudget):
        while matcher.allowed(b"a" * (num_masks + 1)).any() and num_masks < 99:
            num_masks += 1
    assert num_masks == 2


def test_memory_is_capped_where_time_is_not() -> None:
    if not Path("/proc/self/statm").exists():
        pytest.skip("this system has no cap on memory")
    with pytest.raises(OverBudget):
        regex(Workers(None, BYTE_VOCAB_SIZE, 600.0), EXPLOSIVE_REGEX)


def test_workers_are_reused_and_extra_idle_ones_exit() -> None:
    workers = Workers(None, BYTE_VOCAB_SIZE, 0.4)  # The shared pool keeps the workers of other tests.
    matchers = [regex(workers, f"a{{{count}}}b") for count in range(6)]
    assert len(workers._workers) == 6
    matchers.clear()
    idle = list(workers._workers)
    assert len(idle) == MAX_IDLE_WORKERS
    assert regex(workers, "a{5}b").forced(b"") == [*b"aaaaab", STOP_TOKEN]
    assert set(workers._workers) == set(idle)


def test_matchers_share_workers_at_the_pool_memory_limit(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_workers, "MAX_POOL_MEMORY", 4 * _workers.WORKER_BASE_BYTES)
    matchers = {letter: regex(workers, f"x[{letter}z]") for letter in "abcdef"}
    assert len(workers._workers) <= 4
    assert [allowed_bytes(matcher, "x") for matcher in matchers.values()] == [b"az", b"bz", b"cz", b"dz", b"ez", b"fz"]
    with pytest.raises(GrammarError, match="excludes it"):
        matchers["a"].allowed(b"y")
    assert allowed_bytes(matchers["a"], "") == b"x"


@pytest.fixture
def without_fork(monkeypatch: pytest.MonkeyPatch) -> Workers:
    monkeypatch.setattr(_workers, "CAN_FORK", False)
    return Workers(None, BYTE_VOCAB_SIZE, 0.4)


def test_without_fork_matchers_share_one_process_and_outlive_it(without_fork: Workers) -> None:
    matchers = [regex(without_fork, f"x[{letter}z]{letter}") for letter in "abc"]
    shared = without_fork._shared
    matchers.pop()
    assert [allowed_bytes(matcher, "x") for matcher in matchers] == [b"az", b"bz"]
    assert len(shared._loaded) == 2 and not without_fork._workers
    shared._worker.process.kill()
    shared._worker.process.wait()
    assert [allowed_bytes(matcher, "xz") for matcher in matchers] == [b"a", b"b"]


@pytest.mark.slow
def test_grammar_over_its_limit_fails_alone_without_fork(without_fork: Workers) -> None:
    test_grammar_over_its_limit_mid_response_fails_alone(without_fork)
    other = regex(without_fork, "x[yz]")
    with pytest.raises(OverBudget):
        regex(without_fork, EXPLOSIVE_REGEX)
    assert allowed_bytes(other, "x") == b"yz"


def test_largest_grammars_are_evicted_without_fork(without_fork: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    class Growing:
        """A worker that allocates the number of MiB given as the grammar's text."""

        grown = 0

        def ask(self, question):
            self.grown += int(question.source.grammar) << 20 if question.source else 0
            return _workers.Reply(b"\xff" * 33, 0.0, self.grown)

        def end(self):
            pass

    monkeypatch.setattr(without_fork._starter, "start", Growing)
    with pytest.raises(OverBudget, match="96 MiB"):
        regex(without_fork, "97")
    largest, *others = [regex(without_fork, size) for size in ("90", "1", "80")]
    with pytest.raises(OverBudget, match="too much memory together"):
        largest.allowed(b"a")
    assert all(matcher.allowed(b"a").all() for matcher in others)
    assert without_fork._shared._worker.grown == 81 << 20


def test_a_tokenizer_that_has_gone_is_an_error_of_the_grammar(tmp_path: Path) -> None:
    with pytest.raises(GrammarError, match="no process can be started"):
        regex(Workers(tmp_path, BYTE_VOCAB_SIZE, 0.4), "a")


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_forked_program_has_workers_of_its_own() -> None:
    from dsdpmodels.grammar._compile_limits import _workers as checking

    check_grammar(GrammarKind.REGEX, b"a")
    ours = id(checking()._starter._parent)
    if (child := os.fork()) == 0:
        os._exit(int(checking()._starter._parent is not None))
    assert os.waitpid(child, 0)[1] == 0
    check_grammar(GrammarKind.REGEX, b"b")
    assert id(checking()._starter._parent) == ours

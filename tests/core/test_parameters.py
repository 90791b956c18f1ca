"""Grammars, logit bias, penalties and min-p: arithmetic beyond the published vectors, and handling by each role."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest

from dsdproto.effects import Compute, Computed, Received, Refuse, Send
from dsdproto.errors import LocalError, PeerError
from dsdproto.prefix import extend_digest, short_digest
from dsdproto.registry import ErrorCode
from dsdproto.roles.verdict_check import check_verdict
from dsdproto.roles.work import GrammarDone, VerifyDone, VerifyWork
from dsdproto.sampling import ParameterError
from dsdproto.sampling.adjust import Adjuster, Counts, parameters_from_floats, penalised
from dsdproto.sampling.coupled import RowError
from dsdproto.sampling.grammar import TableEngine
from dsdproto.session import chain_of, parameters_of
from dsdproto.trie import Subtree
from dsdproto.wire.messages import Assigned, Contract, Followed, Release, Verdict
from dsdproto.wire.parameters import Parameters, decode_parameters, encode_parameters
from tests.core.verifier_harness import COMPILED_GRAMMAR, NO_STOP_GRAMMAR, VerifierHarness, contract

# ---------------------------------------------------------------- logits


@pytest.mark.parametrize("window", [None, 1, 5, 40])
def test_token_counts_are_path_independent(window: int | None) -> None:
    """The incremental token counts for penalties match a full recount after any appends and rollbacks."""
    rng = random.Random(4)
    counts = Counts(16, 3, window)  # vocabulary size, prompt length, window
    text: list[int] = []
    for _ in range(200):
        if rng.random() < 0.2:  # a verdict was never sent
            del text[rng.randrange(len(text) + 1) :]
        text += [rng.randrange(16) for _ in range(rng.choice((0, 1, 2, 30)))]
        counts.go(text)  # Update the counts to match this sequence.
        if rng.random() < 0.5:
            text.append(rng.randrange(16))
            counts.take(text[-1])  # Append one token.
        latest = text if window is None else text[-window:]
        assert counts.said.tolist() == [text[3:].count(token) for token in range(16)]  # in the output
        assert counts.seen.tolist() == [latest.count(token) for token in range(16)]  # in the window


def test_neutral_parameters_leave_logits_unchanged() -> None:
    logits = np.array([0.1, -0.3, 1e-9, 2.0], np.float32)
    logits.flags.writeable = False  # as backends return it
    # Values are fixed point (65536 is 1.0). Bias is offset by 100, frequency and presence penalties by 2.
    neutral = Parameters(
        bias_tokens=(1,), bias_values=(6553600,), repetition=65536, frequency=131072, presence=131072, min_p=9
    )
    assert penalised(logits, (1, 2, 3, 3), 1, neutral) is logits
    changed = penalised(logits, (1, 2, 3, 3), 1, parameters_from_floats(presence=0.5))
    assert changed[:2].tobytes() == logits[:2].tobytes() and changed[3] == 1.5 and logits[3] == 2.0


@pytest.mark.parametrize("grammar", [True, False])
def test_invalid_logits_are_rejected_despite_masking(grammar: bool) -> None:
    matcher = TableEngine(4).open(0, b"\x01\x00\x00\x00\x00", (3,)) if grammar else None
    for logits in ([1.0, np.nan, 0.0, 0.0], [-np.inf] * 4):
        adjuster = Adjuster(NO_STOP_GRAMMAR if grammar else parameters_from_floats(bias={1: 5}), 1, 4, matcher)
        adjuster.begin((1,))
        with pytest.raises(RowError):
            adjuster.row(np.array(logits, np.float32))


def test_parameters_from_floats() -> None:
    assert parameters_from_floats() == Parameters()
    assert parameters_from_floats(window=5, bias={3: 0}) == Parameters()
    bias = {9: -100, 2: 1}
    found = parameters_from_floats(frequency=-2, presence=2, repetition=1.1, window=64, min_p=1e-9, bias=bias)
    assert found == Parameters(
        bias_tokens=(2, 9), bias_values=(6553600 + 65536, 0), repetition=72090, window=64, frequency=0, presence=262144,
        min_p=1,
    )  # fmt: skip
    wrong: list[tuple[str, Any]] = [
        ("frequency", 2.1), ("presence", float("nan")), ("repetition", 0), ("min_p", 2), ("window", 0),
        ("bias", {1: 101}), ("bias", dict.fromkeys(range(2000), 1)),
    ]  # fmt: skip
    for name, value in wrong:
        with pytest.raises(ParameterError):
            parameters_from_floats(**{name: value})


def test_default_parameters_decode_to_none() -> None:
    assert parameters_of(contract(Parameters())) is None
    assert parameters_of(contract(None)) is None


def test_incomplete_grammar_fails_to_encode_and_decode() -> None:
    with pytest.raises(LocalError, match="belong together"):
        encode_parameters(Parameters(engine="table/1"))
    with pytest.raises(PeerError) as refused:
        decode_parameters(b"\xa1\x02\x00")
    assert refused.value.code is ErrorCode.CONTRACT_INVALID


# ---------------------------------------------------------------- the leader


def verdict_of(request: Contract, drafted: tuple[int, ...], forced: tuple[int, ...] | None) -> tuple[Subtree, Verdict]:
    """Return a draft chain and a verdict that accepts it, samples token 9 and appends the grammar-forced tokens."""
    chain = chain_of(request)
    digest = chain.digest
    for token in (*drafted, 9, *(forced or ())):
        digest = extend_digest(digest, token)
    parents = tuple(range(len(drafted)))
    tree = Subtree(chain.position, chain.digest, drafted, parents, tuple(range(len(drafted))))
    verdict = Verdict(round=1, accepted=len(drafted), token=9, digest=short_digest(digest), margin=0, forced=forced)
    return tree, verdict


def test_verdict_is_capped_at_256_tokens() -> None:
    request = contract()
    for drafts, forced in ((0, 255), (5, 250), (255, 0)):
        tree, verdict = verdict_of(request, (8,) * drafts, (4,) * forced or None)
        _, tokens = check_verdict(request, chain_of(request), 4096, 1, tree, verdict)
        assert len(tokens) == 256
    tree, verdict = verdict_of(request, (8,) * 5, (4,) * 251)
    with pytest.raises(PeerError, match="257 tokens in one verdict"):
        check_verdict(request, chain_of(request), 4096, 1, tree, verdict)


# ---------------------------------------------------------------- the verifier


def finish_prefill(harness: VerifierHarness) -> None:
    """Complete the prefill job."""
    (job,) = (
        effect for effect in harness.effects if isinstance(effect, Compute) and isinstance(effect.work, VerifyWork)
    )
    harness.take(Computed(job.job, VerifyDone((), 2, 0, 0.0)))


def test_assigned_waits_for_the_grammar() -> None:
    harness = VerifierHarness()
    work = harness.assign()
    assert (work.engine, work.kind, work.stop_tokens) == ("table/1", 0, (0,)) and Assigned not in harness.sent_types
    harness.take(Computed(harness.job, COMPILED_GRAMMAR))
    assert harness.sent_types == [Assigned]


def test_follower_is_silent_before_assigned() -> None:
    """A standby verifier reports its prefill progress only after the grammar has compiled."""
    harness = VerifierHarness()
    harness.assign(follow=1)
    finish_prefill(harness)
    assert harness.sent_types == []
    harness.take(Computed(harness.job, COMPILED_GRAMMAR))
    assert harness.sent_types == [Assigned, Followed]


@pytest.mark.parametrize("error, code", [(None, ErrorCode.GRAMMAR_INVALID), ("broke", ErrorCode.COMPUTE_FAILED)])
def test_a_grammar_that_cannot_be_opened_ends_the_session(error: str | None, code: ErrorCode) -> None:
    harness = VerifierHarness()
    harness.assign()
    harness.take(Computed(harness.job, None if error else GrammarDone(None, "unknown keyword 'x'"), error))
    (refused,) = (effect for effect in harness.effects if isinstance(effect, Refuse))
    assert refused.error.code is code and (error or "unknown keyword 'x'") in refused.error.text
    assert not harness.machine.sessions


def test_grammar_compiled_after_release_is_ignored() -> None:
    harness = VerifierHarness()
    harness.assign()
    harness.take(Received(1, 2, Release()))
    assert not any(
        isinstance(effect, Send | Refuse) for effect in harness.take(Computed(harness.job, COMPILED_GRAMMAR))
    )

"""Sessions return the same logprobs on every decoding path."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

from dsdproto.registry import CommitProfile, ErrorCode, Feature
from dsdproto.roles.client import Failed
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.sampling.logprobs import logprob_of
from dsdproto.testmodel import TestModel, context_of
from dsdproto.wire.logprobs import Logprob
from dsdproto.wire.messages import Assign, Contract, Verdict
from tests.core.contracts import (
    CYCLIC_GRAMMAR,
    add_remote_verifiers,
    constrained,
    contract_with,
    sent_messages,
)
from tests.support import simulated_cluster as made
from tests.support.simulated_cluster import TARGET, Cluster, contract, target_only

OLD_FEATURES = frozenset(int(feature) for feature in Feature) - {Feature.LOGPROBS}


def reference_logprobs(request: Contract, count: int) -> list[Logprob]:
    """Return the logprobs of target-only decoding, one row at a time."""
    model, text = TestModel.parse(f"tm-1:{TARGET}"), list(request.prompt)
    found = []
    for token in target_only(request):
        found.append(logprob_of(model.row(context_of(text)), token, count))
        text.append(token)
    return found


def test_costs_are_those_of_a_log_softmax() -> None:
    """Logprobs are sent as costs: negative log2 probabilities in units of 1/4096 bit."""
    rng = np.random.default_rng(5)
    for scale in (0.1, 1, 8, 200):
        row = rng.normal(0, scale, 50_000).astype(np.float32)
        exact = row.astype(np.float64) - float(row.max())
        exact = exact - math.log(np.exp(exact).sum())
        order = np.argsort(-row, kind="stable")
        for token in (int(order[0]), int(order[500]), int(order[-1])):
            cost, likeliest = logprob_of(row, token, 20)
            assert -cost * math.log(2) / 4096 == pytest.approx(exact[token], abs=1e-4)
            assert [one for one, _ in likeliest] == order[:20].tolist()
            assert [-cost * math.log(2) / 4096 for _, cost in likeliest] == pytest.approx(exact[order[:20]], abs=1e-4)


def test_a_cost_saturates_only_where_the_wire_ends() -> None:
    row = np.array([0, -60, -2839, -2840, -1e30], np.float32)
    found = [-cost * math.log(2) / 4096 for _, cost in logprob_of(row, 0, 5).likeliest]
    assert found == pytest.approx([0, -60, -2839, -2839.13, -2839.13], abs=1e-3)


def test_masked_tokens_rank_last() -> None:
    row = np.array([-np.inf, 1, 1, -np.inf], np.float32)
    assert logprob_of(row, 3, 4) == (0xFFFFFF, ((1, 4096), (2, 4096), (0, 0xFFFFFF), (3, 0xFFFFFF)))
    assert logprob_of(row, 1, 0) == (4096, ())


@pytest.mark.usual("0-agreements0", "3-agreements0", "20-agreements1")
@pytest.mark.parametrize("agreements", [(), (0.9, 0.5)])
@pytest.mark.parametrize("count", [0, 3, 20])
def test_every_token_has_logprobs_with_any_drafter(agreements: tuple[float, ...], count: int) -> None:
    cluster = Cluster()
    cluster.target()
    for number, agreement in enumerate(agreements, start=1):
        cluster.drafter(f"drafter{number}", agreement, number=number)
    penalties = parameters_from_floats(presence=2.0, bias={9: 5}, min_p=0.05)
    for request in (contract(max_tokens=40, temperature=1.2), contract_with(penalties, max_tokens=40, temperature=0.7)):
        session = cluster.open(request, logprobs=count)
        cluster.finish(session)
        cluster.check(session, request)
        assert cluster.logprobs[session] == reference_logprobs(request, count)


def test_logprobs_survive_failover() -> None:
    cluster = Cluster()
    add_remote_verifiers(cluster, "one", "two")
    request = contract(max_tokens=60, temperature=1.0)
    session = cluster.open(request, leader="leader", logprobs=2, followers=1)
    cluster.finish(until=lambda: len(cluster.streams[session]) > 20)
    cluster.world.crash(sent_messages(cluster, Verdict)[-1][0])
    cluster.finish(session)
    cluster.check(session, request)
    assert len({name for name, _ in sent_messages(cluster, Verdict)}) == 2
    assert cluster.logprobs[session] == reference_logprobs(request, 2)


def test_no_text_is_forced_where_each_token_needs_a_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """With eight tokens, four of them stop tokens, this grammar often allows only one token."""
    eight = "v=8,s=7"
    monkeypatch.setattr(made, "VOCABULARY", 8)
    monkeypatch.setattr(made, "TARGET", eight)
    cluster = Cluster()
    add_remote_verifiers(cluster, "target", options=eight)
    request = contract_with(
        constrained(CYCLIC_GRAMMAR), stop=(0, 1, 2, 3), max_tokens=20, temperature=1.0, prompt=(4, 5)
    )
    session = cluster.open(request, leader="leader", logprobs=20)
    cluster.finish(session)
    assert tuple(cluster.streams[session]) == target_only(request, eight)
    assert {verdict.forced for _, verdict in sent_messages(cluster, Verdict)} == {None}
    found = cluster.logprobs[session]
    assert [len(each.likeliest) for each in found] == [8] * 20, "the count is capped at the vocabulary size"
    assert all((token, each.cost) in each.likeliest for token, each in zip(cluster.streams[session], found))


@pytest.mark.parametrize(
    "features, overrides, code, expected_message",
    [
        (OLD_FEATURES, {}, ErrorCode.PARAMETERS_UNSUPPORTED, "does not support"),
        (OLD_FEATURES | {19}, {"commit": CommitProfile.QUORUM}, ErrorCode.COMMIT_PROFILE_UNSUPPORTED, "solo"),
    ],
)
def test_unavailable_logprobs_are_reported(
    features: frozenset[int], overrides: dict[str, Any], code: ErrorCode, expected_message: str
) -> None:
    cluster = Cluster()
    cluster.leader_node()
    cluster.target("old", leads=False)
    cluster.world.connect("leader", "old", 0.001, features)
    session = cluster.open(contract(**overrides), leader="leader", logprobs=0)
    cluster.finish(session)
    end = cluster.ends[session]
    assert isinstance(end, Failed) and end.code == code and expected_message in end.text
    assert not sent_messages(cluster, Assign)

"""Audits: idle verifiers spot-check each other's output, and a verifier that returned wrong tokens is reported."""

from __future__ import annotations

import math
import random
from collections.abc import Collection
from dataclasses import replace
from typing import Any

import pytest

from dsdproto.registry import Role
from dsdproto.roles.leader import LeaderConfig
from dsdproto.roles.leader._audit_queue import MAX_TOKENS
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.wire.messages import Assign, Followed, Verdict
from tests.core.contracts import CYCLIC_GRAMMAR, constrained, contract_with
from tests.core.follower_cluster import FollowerCluster, _with_latency, prompt, with_wrong_tokens
from tests.support.simulated_cluster import contract

AUDIT_ALL = LeaderConfig(audit=1.0)


def make_dishonest(testbed: FollowerCluster, name: str, seeds: Collection[int]) -> None:
    node = testbed.world.nodes[name]
    run, duration = node.run[Role.VERIFIER]
    node.run[Role.VERIFIER] = (with_wrong_tokens(run, seeds), duration)


def finish_audits(testbed: FollowerCluster) -> None:
    """Run until the cluster is idle."""
    testbed.finish(until=lambda: not (testbed.leader.audits.waiting or testbed.leader.audits.running))


def test_honest_response_passes_its_audit() -> None:
    """The other verifier recomputes the 70 tokens after the 30-token prompt, and finds no mismatch."""
    testbed = FollowerCluster(leader=AUDIT_ALL, checks=True)  # Only bit-exact verifiers can audit.
    request = contract(prompt(30), max_tokens=70)
    session = testbed.open(request, leader="leader", followers=1, drafters=0)
    testbed.finish(session)
    testbed.check(session, request)
    finish_audits(testbed)
    (generator,) = {name for _, name, _, message in testbed.world.log if isinstance(message, Verdict)}
    (auditor,) = {name for _, name, _, message in testbed.world.log if isinstance(message, Followed)}
    assert {generator, auditor} == {"one", "two"}
    (tally,) = testbed.leader.audits.verifiers.values()
    assert (tally.checked, tally.tokens, tally.wrong, tally.contradicted) == (1, 70, 0, 0)
    assert [message.audit for message in testbed.sent("leader", Assign)] == [None, 30]


def failed_audits(testbed: FollowerCluster) -> dict[str, int]:
    """Return the number of failed audits per verifier."""
    found = testbed.leader.audits.verifiers.items()
    return {node.rstrip(b"\0").decode(): tally.wrong for node, tally in found if tally.wrong}


def test_third_verifier_resolves_a_disagreement() -> None:
    testbed = FollowerCluster("one", leader=AUDIT_ALL, checks=True)
    make_dishonest(testbed, "one", {0})
    session = testbed.open(contract(prompt(30), seed=0), leader="leader", followers=1, drafters=0)
    testbed.finish(session)
    testbed.target("two", leads=False, checks=True)
    testbed.join("two")
    testbed.finish(until=lambda: bool(testbed.leader.audits.contradictions))
    (dispute,) = testbed.leader.audits.contradictions
    # "one" generated the token, and the auditor "two" computed another. Neither is blamed until a third decides.
    assert (dispute.said_by.rstrip(b"\0"), dispute.judged_by.rstrip(b"\0")) == (b"one", b"two")
    assert dispute.position == 30 and dispute.said == (dispute.own + 1) % 512 and dispute.margin > 0
    assert (dispute.wrong, failed_audits(testbed)) == (None, {})
    assert testbed.leader.audits.tally(dispute.said_by).contradicted == 1

    testbed.target("three", leads=False, checks=True)
    testbed.join("three")
    finish_audits(testbed)
    assert (dispute.wrong, failed_audits(testbed)) == (dispute.said_by, {"one": 1})
    assert testbed.leader.audits.tally(dispute.said_by).contradicted == 0


def test_false_accuser_is_detected_and_audit_completes() -> None:
    """The faulty auditor uses the wrong seed."""
    testbed = FollowerCluster("one", "two", leader=AUDIT_ALL, checks=True)
    node = testbed.world.nodes["two"]
    run, duration = node.run[Role.VERIFIER]

    def audit_with_wrong_seed(work: Any) -> Any:
        score = tuple(
            replace(item, sampling=replace(item.sampling, seed=99)) if item.judges else item for item in work.score
        )
        return run(replace(work, score=score))

    node.run[Role.VERIFIER] = (audit_with_wrong_seed, duration)
    session = testbed.open(contract(prompt(30), temperature=1.0), leader="leader", followers=1, drafters=0)
    testbed.finish(until=lambda: len(testbed.streams[session]) > 3)
    assert testbed.serving() == "one"
    testbed.target("three", leads=False, checks=True)
    testbed.join("three")
    testbed.finish(session)
    finish_audits(testbed)
    assert failed_audits(testbed) == {"two": 1}


@pytest.mark.parametrize("liar", ["one", "two"])
def test_each_verifier_is_audited_for_its_own_span(liar: str) -> None:
    """The first verifier crashes mid-response, and the second produces different tokens from there on."""
    testbed = FollowerCluster("one", leader=AUDIT_ALL, checks=True)
    session = testbed.open(contract(prompt(30), max_tokens=90), leader="leader", followers=1, drafters=0)
    testbed.finish(until=lambda: len(testbed.streams[session]) > 30)
    testbed.target("two", leads=False, checks=True)
    testbed.join("two")
    make_dishonest(testbed, liar, {1})
    testbed.finish(until=lambda: len(testbed.streams[session]) > 50)
    testbed.world.crash("one")
    testbed.finish(session)
    for name in ("three", "four"):
        testbed.target(name, leads=False, checks=True)
        testbed.join(name)
    finish_audits(testbed)
    assert failed_audits(testbed) == {liar: 1}
    tallies = {node.rstrip(b"\0"): tally for node, tally in testbed.leader.audits.verifiers.items()}
    assert [tallies[name].checked for name in (b"one", b"two")] == [1, 1]
    (dispute,) = testbed.leader.audits.contradictions
    assert (dispute.position < 30 + 40) == (liar == "one")


def test_audits_apply_seeds_parameters_and_grammars() -> None:
    testbed = FollowerCluster(leader=AUDIT_ALL, checks=True)
    requests = [
        contract(prompt(30), max_tokens=40, temperature=1.0, seed=5, top_k=40),
        contract(prompt(30), max_tokens=400, temperature=1.0, seed=6, stop=tuple(range(0, 512, 9))),
        contract_with(constrained(CYCLIC_GRAMMAR), max_tokens=70, temperature=0.8, seed=7),
        contract_with(parameters_from_floats(presence=1.0, bias={9: 5}, min_p=0.05), max_tokens=70, temperature=0.8),
    ]
    for request in requests:
        session = testbed.open(request, leader="leader", followers=1, drafters=0)
        testbed.finish(session)
        testbed.check(session, request)
        testbed.finish(until=lambda: not (testbed.leader.audits.waiting or testbed.leader.audits.running))
    assert sum(tally.checked for tally in testbed.leader.audits.verifiers.values()) == len(requests)
    assert not testbed.leader.audits.contradictions


def test_premature_end_is_detected() -> None:
    """The audit covers the stop token too."""
    testbed = FollowerCluster("one", leader=AUDIT_ALL, checks=True)
    node = testbed.world.nodes["one"]
    run, duration = node.run[Role.VERIFIER]

    def stop_early(work: Any) -> Any:
        done = run(work)
        walks = tuple(
            replace(walk, tokens=(*walk.tokens[:-1], 0)) if len(item.prefix) > 40 else walk
            for item, walk in zip(work.score, done.walks)
        )
        return replace(done, walks=walks)

    node.run[Role.VERIFIER] = (stop_early, duration)
    session = testbed.open(contract(prompt(30), stop=(0,)), leader="leader", followers=1, drafters=0)
    testbed.finish(session)
    assert len(testbed.streams[session]) == 12
    for name in ("two", "three"):
        testbed.target(name, leads=False, checks=True)
        testbed.join(name)
    finish_audits(testbed)
    assert failed_audits(testbed) == {"one": 1}
    assert testbed.leader.audits.contradictions[0].position == 41


def test_audits_run_only_when_idle() -> None:
    """Two alternating sessions leave no idle time, so an earlier audit resumes only after they end."""
    testbed = FollowerCluster("one", leader=AUDIT_ALL, checks=True)
    first = testbed.open(contract(prompt(200), max_tokens=100), leader="leader", followers=1, drafters=0)
    testbed.finish(first)
    testbed.target("two", leads=False, checks=True)
    node = testbed.world.nodes["two"]
    node.run[Role.VERIFIER] = _with_latency(node.run[Role.VERIFIER][0])
    testbed.world.crash("one")
    testbed.join("two")
    busy = [testbed.open(contract(prompt(40 + n), max_tokens=300), leader="leader", drafters=0) for n in range(2)]
    testbed.finish(until=lambda: all(len(testbed.streams[session]) > 5 for session in busy))
    before = testbed.verifier("two").counters.followed
    testbed.finish(until=lambda: all(len(testbed.streams[session]) > 250 for session in busy))
    (running,) = testbed.leader.audits.running.values()
    assert running.part.session == first and testbed.verifier("two").counters.followed == before <= 16
    testbed.finish(*busy)
    finish_audits(testbed)
    assert testbed.verifier("two").counters.followed == 300


def test_audits_do_not_evict_cached_prefixes() -> None:
    """The cached prefix expires after ten minutes. Until then the verifier reports that it is full."""
    testbed = FollowerCluster("one", leader=AUDIT_ALL, checks=True)
    testbed.finish(testbed.open(contract(prompt(300)), leader="leader", followers=1, drafters=0))
    testbed.world.crash("one")
    testbed.target("two", leads=False, checks=True, keeps=True, positions=700)
    testbed.join("two")
    chat = contract(prompt(400), max_tokens=20)
    testbed.finish(testbed.open(chat, leader="leader", drafters=0))
    verifier, since = testbed.verifier("two"), testbed.world.now
    testbed.finish(until=lambda: testbed.world.now > since + 100)
    assert verifier.memory.cache.positions > 400 and verifier.counters.refused > 5
    finish_audits(testbed)
    assert 600 < testbed.world.now - since < 620 and verifier.counters.followed >= 360


def test_audit_shares_prompts_only_with_consent() -> None:
    """A session whose client allows no standby verifiers is never sent to an auditor."""
    testbed = FollowerCluster(leader=AUDIT_ALL, checks=True)
    session = testbed.open(contract(prompt(30)), leader="leader", followers=0, drafters=0)
    testbed.finish(session)
    testbed.world.run()
    assert len(testbed.sent("leader", Assign)) == 1 and testbed.leader.audits.seen == 0


def test_inexact_targets_are_skipped_and_reported_once() -> None:
    testbed = FollowerCluster(leader=AUDIT_ALL, checks=False)
    for seed in range(4):
        testbed.finish(testbed.open(contract(prompt(30), seed=seed), leader="leader", followers=1, drafters=0))
    testbed.world.run()
    assert not testbed.leader.audits.verifiers and len(testbed.sent("leader", Assign)) <= 4 + 2
    notes = [getattr(item, "text", "") for item in testbed.world.nodes["leader"].delivered]
    assert len([note for note in notes if "is not batch-invariant" in note]) == 1


def test_dishonest_verifier_cannot_evade_audits() -> None:
    """When asked to audit others, it reports a numerics mismatch or does not reply."""
    testbed = FollowerCluster("one", leader=AUDIT_ALL, checks=False)
    make_dishonest(testbed, "one", {0})
    testbed.finish(testbed.open(contract(prompt(30), seed=0), leader="leader", followers=1, drafters=0))
    testbed.target("mute", leads=False, checks=True)
    run, _ = testbed.world.nodes["mute"].run[Role.VERIFIER]
    testbed.world.nodes["mute"].run[Role.VERIFIER] = (run, lambda work: 1e6)
    testbed.join("mute")
    testbed.finish(until=lambda: bool(testbed.leader.audits.running))
    for name in ("three", "four"):
        testbed.target(name, leads=False, checks=True)
        testbed.join(name)
    finish_audits(testbed)
    assert failed_audits(testbed) == {"one": 1}


def test_audit_queue_is_bounded_and_drops_at_random() -> None:
    testbed = FollowerCluster("one", leader=AUDIT_ALL, checks=True)
    audits, long = testbed.leader.audits, contract(prompt(3000), max_tokens=2)
    session = testbed.open(long, leader="leader", followers=1, drafters=0)
    testbed.finish(session)
    (span,) = audits.waiting
    rng = random.Random(1)
    for _ in range(300):
        audits.add(replace(span, draw=rng.random()))
    assert sum(each.end for each in audits.waiting) <= MAX_TOKENS
    assert len(audits.waiting) + audits.left_out == 301
    assert [each.draw for each in audits.waiting] == sorted(each.draw for each in audits.waiting)


@pytest.mark.slow
def test_detection_probability_matches_theory() -> None:
    """The clusters differ only in their secret. The bounds are a 99% confidence interval."""
    audit_rate, responses, clusters, detected = 0.2, 5, 160, 0
    for number in range(clusters):
        testbed = FollowerCluster(
            "one", leader=LeaderConfig(audit=audit_rate, secret=number.to_bytes(4, "big")), checks=True
        )
        make_dishonest(testbed, "one", set(range(responses)))
        for seed in range(responses):
            testbed.finish(testbed.open(contract(seed=seed, max_tokens=1), leader="leader", followers=1, drafters=0))
        for name in ("two", "three"):
            testbed.target(name, leads=False, checks=True)
            testbed.join(name)
        finish_audits(testbed)
        assert failed_audits(testbed) == ({"one": testbed.leader.audits.drawn} if testbed.leader.audits.drawn else {})
        detected += bool(failed_audits(testbed))
    chance = 1 - (1 - audit_rate) ** responses
    assert abs(detected / clusters - chance) < 2.58 * math.sqrt(chance * (1 - chance) / clusters)

"""Audits: idle verifiers spot-check each other's output, and a verifier that returned wrong tokens is reported."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

import pytest

from dsdproto.registry import Role
from dsdproto.roles.leader import LeaderConfig
from dsdproto.roles.leader._audit_queue import MAX_TOKENS
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.wire.messages import Assign, Followed, Verdict
from tests.core.test_followers import Town, _timed, prompt
from tests.core.test_sessions_parameters import LINES, asking, constrained
from tests.support.simulated_cluster import contract

ALL = LeaderConfig(audit=1.0)


def lies(run: Callable[[Any], Any], seeds: Collection[int], shift: int = 1) -> Callable[[Any], Any]:
    """Make a verifier return a wrong token wherever the target chooses one, in sessions with these seeds."""

    def lying(work: Any) -> Any:
        done = run(work)
        walks = list(done.walks)
        for index, item in enumerate(work.score):
            if item.sampling.seed in seeds and not item.judges:
                tokens = walks[index].tokens
                other = (tokens[-1] + shift) % 512
                walks[index] = replace(walks[index], tokens=(*tokens[:-1], other))
        return replace(done, walks=tuple(walks))

    return lying


def make_liar(town: Town, name: str, seeds: Collection[int]) -> None:
    node = town.world.nodes[name]
    run, takes = node.run[Role.VERIFIER]
    node.run[Role.VERIFIER] = (lies(run, seeds), takes)


def rest(town: Town) -> None:
    """Run until the cluster is idle."""
    town.finish(until=lambda: not (town.leader.audits.waiting or town.leader.audits.running))


def test_honest_response_passes_its_audit() -> None:
    town = Town(leader=ALL, checks=True)
    terms = contract(prompt(30), max_tokens=70)
    session = town.open(terms, leader="leader", followers=1, drafters=0)
    town.finish(session)
    town.check(session, terms)
    rest(town)
    (said,) = {name for _, name, _, message in town.world.log if isinstance(message, Verdict)}
    (judged,) = {name for _, name, _, message in town.world.log if isinstance(message, Followed)}
    assert {said, judged} == {"one", "two"}
    (tally,) = town.leader.audits.verifiers.values()
    assert (tally.checked, tally.tokens, tally.wrong, tally.contradicted) == (1, 70, 0, 0)
    assert [message.audit for message in town.sent("leader", Assign)] == [None, 30]


def named(town: Town) -> dict[str, int]:
    """Return the number of failed audits per verifier."""
    found = town.leader.audits.verifiers.items()
    return {node.rstrip(b"\0").decode(): tally.wrong for node, tally in found if tally.wrong}


def test_two_that_disagree_are_both_named_and_a_third_one_decides() -> None:
    town = Town("one", leader=ALL, checks=True)
    make_liar(town, "one", {0})
    session = town.open(contract(prompt(30), seed=0), leader="leader", followers=1, drafters=0)
    town.finish(session)
    town.target("two", leads=False, checks=True)
    town.join("two")
    town.finish(until=lambda: bool(town.leader.audits.contradictions))
    (found,) = town.leader.audits.contradictions
    assert (found.said_by.rstrip(b"\0"), found.judged_by.rstrip(b"\0")) == (b"one", b"two")
    assert found.position == 30 and found.said == (found.own + 1) % 512 and found.margin > 0
    assert (found.wrong, named(town)) == (None, {})
    assert town.leader.audits.tally(found.said_by).contradicted == 1

    town.target("three", leads=False, checks=True)
    town.join("three")
    rest(town)
    assert (found.wrong, named(town)) == (found.said_by, {"one": 1})
    assert town.leader.audits.tally(found.said_by).contradicted == 0


def test_false_accuser_is_detected_and_audit_completes() -> None:
    """The faulty auditor uses the wrong seed."""
    town = Town("one", "two", leader=ALL, checks=True)
    node = town.world.nodes["two"]
    run, takes = node.run[Role.VERIFIER]

    def accusing(work: Any) -> Any:
        score = tuple(
            replace(item, sampling=replace(item.sampling, seed=99)) if item.judges else item for item in work.score
        )
        return run(replace(work, score=score))

    node.run[Role.VERIFIER] = (accusing, takes)
    session = town.open(contract(prompt(30), temperature=1.0), leader="leader", followers=1, drafters=0)
    town.finish(until=lambda: len(town.streams[session]) > 3)
    assert town.serving() == "one"
    town.target("three", leads=False, checks=True)
    town.join("three")
    town.finish(session)
    rest(town)
    assert named(town) == {"two": 1}


@pytest.mark.parametrize("liar", ["one", "two"])
def test_each_verifier_is_audited_for_its_own_span(liar: str) -> None:
    """The first verifier crashes mid-response, and the second produces different tokens from there on."""
    town = Town("one", leader=ALL, checks=True)
    session = town.open(contract(prompt(30), max_tokens=90), leader="leader", followers=1, drafters=0)
    town.finish(until=lambda: len(town.streams[session]) > 30)
    town.target("two", leads=False, checks=True)
    town.join("two")
    make_liar(town, liar, {1})
    town.finish(until=lambda: len(town.streams[session]) > 50)
    town.world.crash("one")
    town.finish(session)
    for name in ("three", "four"):
        town.target(name, leads=False, checks=True)
        town.join(name)
    rest(town)
    assert named(town) == {liar: 1}
    parts = {node.rstrip(b"\0"): tally for node, tally in town.leader.audits.verifiers.items()}
    assert [parts[name].checked for name in (b"one", b"two")] == [1, 1]
    (found,) = town.leader.audits.contradictions
    assert (found.position < 30 + 40) == (liar == "one")


def test_audits_apply_seeds_parameters_and_grammars() -> None:
    town = Town(leader=ALL, checks=True)
    many = [
        contract(prompt(30), max_tokens=40, temperature=1.0, seed=5, top_k=40),
        contract(prompt(30), max_tokens=400, temperature=1.0, seed=6, stop=tuple(range(0, 512, 9))),
        asking(constrained(LINES), max_tokens=70, temperature=0.8, seed=7),
        asking(parameters_from_floats(presence=1.0, bias={9: 5}, min_p=0.05), max_tokens=70, temperature=0.8),
    ]
    for terms in many:
        session = town.open(terms, leader="leader", followers=1, drafters=0)
        town.finish(session)
        town.check(session, terms)
        town.finish(until=lambda: not (town.leader.audits.waiting or town.leader.audits.running))
    assert sum(tally.checked for tally in town.leader.audits.verifiers.values()) == len(many)
    assert not town.leader.audits.contradictions


def test_an_end_that_came_too_soon_is_found() -> None:
    """The audit covers the stop token too."""
    town = Town("one", leader=ALL, checks=True)
    node = town.world.nodes["one"]
    run, takes = node.run[Role.VERIFIER]

    def lazy(work: Any) -> Any:
        done = run(work)
        walks = tuple(
            replace(walk, tokens=(*walk.tokens[:-1], 0)) if len(item.prefix) > 40 else walk
            for item, walk in zip(work.score, done.walks)
        )
        return replace(done, walks=walks)

    node.run[Role.VERIFIER] = (lazy, takes)
    session = town.open(contract(prompt(30), stop=(0,)), leader="leader", followers=1, drafters=0)
    town.finish(session)
    assert len(town.streams[session]) == 12
    for name in ("two", "three"):
        town.target(name, leads=False, checks=True)
        town.join(name)
    rest(town)
    assert named(town) == {"one": 1}
    assert town.leader.audits.contradictions[0].position == 41


def test_nothing_is_checked_while_anybody_is_served() -> None:
    """Two alternating sessions leave no idle time, so an earlier audit resumes only after they end."""
    town = Town("one", leader=ALL, checks=True)
    first = town.open(contract(prompt(200), max_tokens=100), leader="leader", followers=1, drafters=0)
    town.finish(first)
    town.target("two", leads=False, checks=True)
    node = town.world.nodes["two"]
    node.run[Role.VERIFIER] = _timed(node.run[Role.VERIFIER][0])
    town.world.crash("one")
    town.join("two")
    busy = [town.open(contract(prompt(40 + n), max_tokens=300), leader="leader", drafters=0) for n in range(2)]
    town.finish(until=lambda: all(len(town.streams[session]) > 5 for session in busy))
    before = town.verifier("two").counters.followed
    town.finish(until=lambda: all(len(town.streams[session]) > 250 for session in busy))
    (running,) = town.leader.audits.running.values()
    assert running.part.session == first and town.verifier("two").counters.followed == before <= 16
    town.finish(*busy)
    rest(town)
    assert town.verifier("two").counters.followed == 300


def test_audits_do_not_evict_cached_prefixes() -> None:
    """The cached prefix expires after ten minutes. Until then the verifier reports that it is full."""
    town = Town("one", leader=ALL, checks=True)
    town.finish(town.open(contract(prompt(300)), leader="leader", followers=1, drafters=0))
    town.world.crash("one")
    town.target("two", leads=False, checks=True, keeps=True, positions=700)
    town.join("two")
    chat = contract(prompt(400), max_tokens=20)
    town.finish(town.open(chat, leader="leader", drafters=0))
    verifier, since = town.verifier("two"), town.world.now
    town.finish(until=lambda: town.world.now > since + 100)
    assert verifier.memory.cache.positions > 400 and verifier.counters.refused > 5
    rest(town)
    assert 600 < town.world.now - since < 620 and verifier.counters.followed >= 360


def test_audit_shares_prompts_only_with_consent() -> None:
    town = Town(leader=ALL, checks=True)
    session = town.open(contract(prompt(30)), leader="leader", followers=0, drafters=0)
    town.finish(session)
    town.world.run()
    assert len(town.sent("leader", Assign)) == 1 and town.leader.audits.seen == 0


def test_inexact_targets_are_skipped_and_reported_once() -> None:
    town = Town(leader=ALL, checks=False)
    for seed in range(4):
        town.finish(town.open(contract(prompt(30), seed=seed), leader="leader", followers=1, drafters=0))
    town.world.run()
    assert not town.leader.audits.verifiers and len(town.sent("leader", Assign)) <= 4 + 2
    notes = [getattr(item, "text", "") for item in town.world.nodes["leader"].delivered]
    assert len([note for note in notes if "is not batch-invariant" in note]) == 1


def test_a_liar_cannot_talk_its_way_out_of_being_checked() -> None:
    """When asked to audit others, it reports a numerics mismatch or does not reply."""
    town = Town("one", leader=ALL, checks=False)
    make_liar(town, "one", {0})
    town.finish(town.open(contract(prompt(30), seed=0), leader="leader", followers=1, drafters=0))
    town.target("mute", leads=False, checks=True)
    run, _ = town.world.nodes["mute"].run[Role.VERIFIER]
    town.world.nodes["mute"].run[Role.VERIFIER] = (run, lambda work: 1e6)
    town.join("mute")
    town.finish(until=lambda: bool(town.leader.audits.running))
    for name in ("three", "four"):
        town.target(name, leads=False, checks=True)
        town.join(name)
    rest(town)
    assert named(town) == {"one": 1}


def test_audit_queue_is_bounded_and_drops_at_random() -> None:
    town = Town("one", leader=ALL, checks=True)
    book, long = town.leader.audits, contract(prompt(3000), max_tokens=2)
    session = town.open(long, leader="leader", followers=1, drafters=0)
    town.finish(session)
    (part,) = book.waiting
    rng = random.Random(1)
    for _ in range(300):
        book.add(replace(part, draw=rng.random()))
    assert sum(each.end for each in book.waiting) <= MAX_TOKENS
    assert len(book.waiting) + book.left_out == 301
    assert [each.draw for each in book.waiting] == sorted(each.draw for each in book.waiting)


@pytest.mark.slow
def test_detection_probability_matches_theory() -> None:
    """The clusters differ only in their secret. The bounds are a 99% confidence interval."""
    share, answers, clusters, found = 0.2, 5, 160, 0
    for number in range(clusters):
        town = Town("one", leader=LeaderConfig(audit=share, secret=number.to_bytes(4, "big")), checks=True)
        make_liar(town, "one", set(range(answers)))
        for seed in range(answers):
            town.finish(town.open(contract(seed=seed, max_tokens=1), leader="leader", followers=1, drafters=0))
        for name in ("two", "three"):
            town.target(name, leads=False, checks=True)
            town.join(name)
        rest(town)
        assert named(town) == ({"one": town.leader.audits.drawn} if town.leader.audits.drawn else {})
        found += bool(named(town))
    chance = 1 - (1 - share) ** answers
    assert abs(found / clusters - chance) < 2.58 * math.sqrt(chance * (1 - chance) / clusters)

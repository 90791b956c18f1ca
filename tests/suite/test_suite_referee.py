"""The referee, which checks observed messages against the specification.

A valid history has no violation and no unmet obligation, and each injected error is detected.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from conformance._extra_scenarios import cases_by_id
from conformance.case import load as load_cases
from conformance.clauses import known
from conformance.cli import main
from conformance.commands import FAILED, PASSED
from conformance.live._kit.random_scenario import RandomScenario, act, draw_steps
from conformance.mutants.planted import DIMENSIONS, DRAWN, PLANTED, PRESSURE, kept_aside
from conformance.mutants.planted.nodes import EXAMPLES
from conformance.referee import Link, Party, Referee
from conformance.referee._leader_state import prompt_chain
from conformance.referee.capture import of_transcript
from conformance.requirements import requirements
from conformance.runner import concluded
from conformance.static.vectors import files, load
from conformance.transcripts import HERE, KIND
from conformance.trial import Trial
from conformance.verdict import Finding, Verdict
from dsdproto._testing import contract, hello
from dsdproto.registry import DetachReason, DismissReason, ErrorCode, Finish, MessageType, Role
from dsdproto.wire import messages as m
from dsdproto.wire.frames import encode_frame

VOCABULARY = (64, bytes(32))
CONTRACT = contract((5, 6, 7), 6, VOCABULARY)
STREAM = (10, 11, 12, 13, 14, 15)
PROFILE = bytes(range(32))
TARGET = m.ModelOffer(
    role=4, name="target", vocabulary_size=64, vocabulary_digest=bytes(32), max_context=99, profile=PROFILE
)
OFFERS = {Role.VERIFIER: (TARGET,), Role.DRAFTER: (replace(TARGET, role=3, name="draft", profile=None),)}
SESSION = b"s" * 16
ROLES = {
    "k": Role.CLIENT,
    "a": Role.LEADER,
    "v": Role.VERIFIER,
    "w": Role.VERIFIER,
    "d": Role.DRAFTER,
    "e": Role.DRAFTER,
    "x": Role.VOTER,
    "y": Role.VOTER,
}


def prefix(*tokens: int) -> Any:
    chain = prompt_chain(CONTRACT)
    chain.extend(tokens)
    return chain


class Cluster:
    """A leader, `a`, that all other nodes have dialed."""

    def __init__(self, **options: Any) -> None:
        self.referee = Referee(**options)
        self.links: dict[str, Link] = {}
        self.now = 0.0
        for name in ROLES:
            self.up(name)

    def up(self, name: str, instance: bytes = bytes(8)) -> None:
        """Record a link from ``name`` to the leader, with its handshake. Both ends are fully observed and checked."""
        models = OFFERS.get(ROLES[name], ())
        parties = [Party(each, judged=True, whole=True) for each in (name, "a")]
        link = self.links[name] = self.referee.link(f"{name}->a", *parties, alone=False)
        link.hear(self.now, False, 0, hello("a", [Role.LEADER, Role.VOTER]))
        link.hear(self.now, True, 0, hello(name, [ROLES[name]], models, instance=instance))
        for by_dialer in (True, False):
            link.hear(self.now, by_dialer, 0, m.Ready(negotiated=bytes(32)))

    def send(self, who: str, message: Any, channel: int | None = None, *, after: float = 0.01) -> None:
        """Record a message. `v` means from `v` to the leader, and `>v` from the leader to `v`."""
        self.now += after
        link = self.links[who.lstrip(">")]
        default_channel = 1 if who.lstrip(">") == "k" else 2
        link.hear(self.now, not who.startswith(">"), default_channel if channel is None else channel, message)

    def play(self, *steps: tuple[str, Any]) -> Cluster:
        """Apply (sender, message) steps as in :meth:`send`. A function in place of a message gets the cluster."""
        for who, message in steps:
            if callable(message) and not isinstance(message, type):
                message(self)
            else:
                self.send(who, message)
        return self

    @property
    def clauses(self) -> list[str]:
        """The ids of the violated clauses."""
        return [violation.clause for violation in self.referee.breaches]

    @property
    def obligations(self) -> set[tuple[str, str]]:
        """(node, clause) for each required action that has not happened yet."""
        return {(obligation.party.name, obligation.clause) for obligation in self.referee.owed()}


OPEN = m.Open(session=SESSION, contract=CONTRACT, max_drafters=1, origins=0)
ASSIGN = m.Assign(session=SESSION, contract=CONTRACT, committed=())
ASSIGNED = m.Assigned(model="target", profile=PROFILE, profile_text="", max_nodes=8, max_context=99)
OPENED = m.Opened(position=3, model="target", profile=PROFILE, profile_text="")
ATTACH = m.Attach(session=SESSION, contract=CONTRACT, committed=(), credit=4, window=4, width=1)
PROPOSE = m.Propose(position=3, base=prefix().short, tokens=(10, 11, 9))
VERIFY = m.Verify(round=1, position=3, base=prefix().short, tokens=(10, 11, 9))
VERDICT = m.Verdict(round=1, accepted=2, token=12, digest=prefix(10, 11, 12).short, margin=1)
ADVANCE = m.Advance(position=6, ref=2, tokens=(12,))
BLOCK = m.Block(position=3, tokens=(10, 11, 12))
SECOND_VERIFY = m.Verify(round=2, position=6, base=prefix(10, 11, 12).short, tokens=())
FIRST_ROUND = [
    ("k", OPEN), (">v", ASSIGN), ("v", ASSIGNED), (">k", OPENED), (">d", ATTACH), ("d", m.Attached(model="draft")),
    ("d", PROPOSE), (">v", VERIFY), ("v", VERDICT), (">d", ADVANCE), (">k", BLOCK),
]  # fmt: skip


def final_round(round_: int = 2) -> list[tuple[str, Any]]:
    """The rest of the stream, in one verdict, and its end."""
    base = prefix(10, 11, 12)
    verify = m.Verify(round=round_, position=6, base=base.short, tokens=(13, 14))
    verdict = m.Verdict(
        round=round_, accepted=2, token=15, digest=prefix(*STREAM).short, margin=1, finish=Finish.LENGTH
    )
    end = m.End(finish=Finish.LENGTH, position=9, digest=prefix(*STREAM).digest)
    return [(">v", verify), ("v", verdict), (">k", m.Block(position=6, tokens=(13, 14, 15))), (">k", end)]


def full_session() -> list[tuple[str, Any]]:
    return [*FIRST_ROUND, *final_round(), (">v", m.Release()), (">d", m.Detach(reason=DetachReason.SESSION_ENDED))]


def test_valid_history_has_no_violations_or_pending_obligations() -> None:
    cluster = Cluster().play(*full_session())
    assert (cluster.referee.breaches, cluster.obligations) == ([], set())


def test_open_channels_must_be_closed() -> None:
    cluster = Cluster().play(*full_session()[:-2])
    assert cluster.obligations == {("a", "L-13")}
    cluster.play((">v", m.Release()))
    assert [obligation.about[0].link.name for obligation in cluster.referee.owed()] == ["d->a"]  # type: ignore[attr-defined]


def test_failed_session_releases_all_peers() -> None:
    failed = m.Error(code=ErrorCode.VERIFIER_LOST, clause="L-4", text="")
    assert Cluster().play(*FIRST_ROUND, (">k", failed)).obligations == {("a", "L-13")}


def test_pending_obligations() -> None:
    cluster = Cluster().play(*FIRST_ROUND)
    assert cluster.obligations == {("a", "L-6")}
    assert cluster.play((">v", SECOND_VERIFY)).obligations == {("v", "V-7")}
    verdict = m.Verdict(round=2, accepted=0, token=13, digest=prefix(10, 11, 12, 13).short, margin=1)
    assert cluster.play(("v", verdict)).obligations == {("a", "L-6"), ("a", "K-3"), ("a", "D-18")}
    cluster.play(("k", m.Ping(sequence=1)), ("k", m.Close()))
    assert ("a", "S-15") in cluster.obligations


def another_verifier(committed: tuple[int, ...] = (10, 11, 12)) -> list[tuple[str, Any]]:
    """The first verifier is lost, and `w` takes over."""
    assign = replace(ASSIGN, committed=committed)
    return [("", lambda c: c.links["v"].end(c.now)), (">w", assign), ("w", ASSIGNED)]


def drafter_leaves(cluster: Cluster) -> None:
    cluster.send("d", m.Detach(reason=DetachReason.LEAVING))


def attached_again(cluster: Cluster) -> None:
    cluster.send(">d", replace(ATTACH, committed=(10, 11, 12)), 4)


# Description -> (violated clause, node at fault, steps after the first round).
VIOLATIONS: dict[str, tuple[str, str, list[tuple[str, Any]]]] = {
    "round numbers do not restart at a new verifier": ("V-2", "a", [*another_verifier(), (">w", SECOND_VERIFY)]),
    "a new verifier is sent a truncated prefix": (
        "V-4", "a", [*another_verifier(committed=(10, 11)), (">w", replace(SECOND_VERIFY, round=1))],
    ),
    "a new verifier is sent a different prefix": ("L-4", "a", another_verifier(committed=(10, 11, 13))),
    "tokens come from another profile": (
        "L-5", "a",
        [*another_verifier()[:2], ("w", replace(ASSIGNED, profile=bytes(32))), (">w", replace(SECOND_VERIFY, round=1))],
    ),
    "a second drafter where one is allowed": ("ROLE-1", "a", [(">e", replace(ATTACH, committed=(10, 11, 12)))]),
    "a drafter that left is attached again": ("D-13", "a", [("", drafter_leaves), ("", attached_again)]),
    "ADVANCE has unverified tokens": ("D-18", "a", [(">d", m.Advance(position=7, ref=0, tokens=(13,)))]),
    "a client is sent unverified tokens": ("S-8", "a", [(">k", m.Block(position=6, tokens=(13,)))]),
    "a block is sent again": ("S-8", "a", [(">k", BLOCK)]),
    "END before the length limit": (
        "S-9", "a", [(">k", m.End(finish=Finish.LENGTH, position=6, digest=prefix(10, 11, 12).digest))],
    ),
    "more drafts than credit": (
        "D-6", "d", [("d", m.Propose(position=6, base=prefix(10, 11, 12).short, tokens=(1, 2, 3, 4, 5)))],
    ),
    "drafts extend an unknown prefix": (
        "D-10", "d", [("d", m.Propose(position=7, base=prefix(10, 11, 12, 9).short, tokens=(1,)))],
    ),
    "a verdict has a wrong digest": (
        "V-6", "v",
        [(">v", SECOND_VERIFY), ("v", m.Verdict(round=2, accepted=0, token=13, digest=bytes(16), margin=1))],
    ),
    "an id is used twice": ("S-20", "k", [("", lambda c: c.send("k", OPEN, 3))]),
}  # fmt: skip


@pytest.mark.parametrize("what", VIOLATIONS)
def test_each_violation_is_reported_once_against_its_sender(what: str) -> None:
    clause, party, steps = VIOLATIONS[what]
    cluster = Cluster().play(*FIRST_ROUND)
    assert not cluster.referee.breaches
    cluster.play(*steps)
    cluster.referee.weigh(cluster.now + 2.0)
    assert [(violation.clause, violation.party) for violation in cluster.referee.breaches] == [(clause, party)]
    assert not cluster.referee.breaches[0].timed, "a retry could hide it"
    assert " s, " in cluster.referee.breaches[0].said and "channel" in cluster.referee.breaches[0].said


def test_links_may_be_seen_in_another_order_than_they_were_used_in() -> None:
    """The leader detached `d` before attaching `e`, but the referee observed the detach later."""
    detach = m.Detach(reason=DetachReason.UNHELPFUL)
    cluster = Cluster().play(*FIRST_ROUND, (">e", replace(ATTACH, committed=(10, 11, 12))), (">d", detach))
    cluster.referee.weigh(cluster.now + 2.0)
    assert not cluster.clauses


@pytest.mark.parametrize(
    ("options", "clauses"),
    [({}, ["ROLE-1"]), ({"slowness": lambda: 4.0}, []), ({"stalled": lambda begin, end: 2.5}, [])],
    ids=["idle", "busy machine", "suite stalled"],
)
def test_grace_period_grows_with_load_and_excludes_stalls(options, clauses):
    cluster = Cluster(**options).play(*FIRST_ROUND, (">e", replace(ATTACH, committed=(10, 11, 12))))
    cluster.send(">d", m.Detach(reason=DetachReason.UNHELPFUL), after=3.0)
    cluster.referee.weigh(cluster.now + 60)
    assert cluster.clauses == clauses


LATE_PROPOSE = ("d", m.Propose(position=6, base=prefix(10, 11, 12).short, tokens=(1, 2)))
CLIENT_LEAVES = ("k", m.Error(code=ErrorCode.COMPUTE_FAILED, clause="E-3", text=""))
# Description -> (violated clause, the step that makes a message illegal, that message).
LATE_MESSAGES = {
    "lower credit": ("D-6", (">d", m.Advance(position=6, ref=0, tokens=(), credit=1)), LATE_PROPOSE),
    "closed channel": ("CH-8", (">d", m.Detach(reason=DetachReason.UNHELPFUL)), LATE_PROPOSE),
    "ASSIGN without a client": ("L-13", CLIENT_LEAVES, (">w", replace(ASSIGN, committed=(10, 11, 12)))),
}


@pytest.mark.parametrize("what", LATE_MESSAGES)
@pytest.mark.parametrize("meanwhile", ["running", "silent", "silent under load", "unresponsive", "on a faulty link"])
def test_late_message_is_a_missed_time_limit_only_if_the_node_may_have_been_delayed(what, meanwhile):
    clause, cause, (sender, message) = LATE_MESSAGES[what]
    cluster = Cluster().play(*FIRST_ROUND, cause)
    cluster.referee.is_busy = lambda: meanwhile in ("running", "silent under load")
    if meanwhile == "unresponsive":
        cluster.send(">d" if sender == "d" else "d", m.Ping(sequence=1), 0)
    if meanwhile in ("running", "on a faulty link"):
        cluster.send(sender, m.StatusRequest(), 0, after=3.0)
    if meanwhile == "on a faulty link":
        cluster.up("d")
        cluster.links["d"].doubts = lambda: True
        cluster.links["d"] = next(link for link in cluster.referee.links if link.name == "d->a")
    cluster.send(sender, message, after=6.0)
    found = [(each.clause, each.timed) for each in cluster.referee.breaches if each.clause != "H-1"]  # Nobody pings.
    assert found == [(clause, meanwhile not in ("running", "silent"))]


def test_deliberate_violations_do_not_blame_peers() -> None:
    cluster = Cluster()
    for link in cluster.links.values():
        for party in link.parties:
            party.judged = party.name != "v"
    lie = m.Verdict(round=1, accepted=2, token=12, digest=bytes(16), margin=1)
    cluster.play(*FIRST_ROUND[:8], ("v", lie), (">d", ADVANCE), (">k", BLOCK))
    assert (cluster.referee.breaches, cluster.obligations) == ([], set())


def test_link_to_a_restarted_node_must_be_kept() -> None:
    cluster = Cluster()
    cluster.up("v", b"restarts")
    cluster.send(">v", m.Goodbye(reason=0), 0)
    cluster.send(">d", m.Ping(sequence=1), 0)
    assert not cluster.clauses  # it may be about to leave
    cluster.send(">d", m.StatusRequest(), 0, after=2.0)
    assert cluster.clauses == ["C-14"]


def test_revised_clause_does_not_fail_older_nodes() -> None:
    """A node may be judged by the version that it was built from; the referee knows the present one."""
    trial = Trial(load_cases()["leader/solo-greedy"], seed=1)
    trial.history.append(Finding("L-13", "a verifier is kept"))
    assert concluded(trial.case, trial, None).verdict is Verdict.FAIL
    then = {**known(), "L-13": replace(known()["L-13"], revision=1)}
    assert concluded(trial.case, trial, None, then).verdict is Verdict.PASS


def ping_barrier(who: str, number: int) -> list[tuple[str, Any]]:
    """The node has received all earlier messages and has had time to act."""
    ping = (f">{who}", lambda c: c.send(f">{who}", m.Ping(sequence=number), 0))
    pong = ("", lambda c: c.send(who, m.Pong(sequence=number), 0))
    return [ping, pong, ("", lambda c: setattr(c, "now", c.now + 0.3))]


def test_drafter_must_respect_reduced_credit_once_seen() -> None:
    less = m.Advance(position=6, ref=0, tokens=(), credit=1)
    more = m.Propose(position=6, base=prefix(10, 11, 12).short, tokens=(1, 2))
    assert not Cluster().play(*FIRST_ROUND, (">d", less), ("d", more)).clauses  # they may have crossed
    assert Cluster().play(*FIRST_ROUND, (">d", less), *ping_barrier("d", 1), ("d", more)).clauses == ["D-6"]


def test_no_messages_after_a_seen_close() -> None:
    detach, more = m.Detach(reason=DetachReason.UNHELPFUL), m.Propose(position=3, base=prefix().short, tokens=(1,))
    assert not Cluster().play(*FIRST_ROUND, (">d", detach), ("d", more)).clauses
    assert Cluster().play(*FIRST_ROUND, (">d", detach), *ping_barrier("d", 1), ("d", more)).clauses == ["CH-8"]


def test_conforming_peers_must_not_be_rejected() -> None:
    refusal = m.Error(code=ErrorCode.PROPOSAL_INVALID, clause="D-4", text="")
    for lawful, clauses in ((False, []), (True, ["E-1"])):
        cluster = Cluster()
        cluster.referee.lawful = lawful
        assert cluster.play(*FIRST_ROUND, (">d", refusal)).clauses == clauses


def test_idle_link_needs_repeated_heartbeats() -> None:
    cluster = Cluster()
    link, leader = cluster.links["d"], cluster.links["d"].parties[False]

    def due() -> set[str]:
        obligations = cluster.referee.owed(going_on=True)
        return {
            obligation.clause
            for obligation in obligations
            if obligation.about[0] is link and obligation.party is leader
        }

    for number in (1, 2):
        assert due() == {"H-1", "H-3"}
        cluster.send(">d", m.Ping(sequence=number), 0)
        assert due() == {"H-3"}
        cluster.send("d", m.Pong(sequence=number), 0)


@pytest.mark.parametrize(("intervals", "clauses"), [(0, []), (4, ["H-3"])], ids=["crossed", "arrived"])
def test_timeout_needs_a_request_and_may_cross_a_late_reply(intervals: int, clauses: list[str]) -> None:
    cluster = Cluster()
    cluster.links["d"].parties[True].judged = False  # as the suite is, which has no heartbeat of its own
    interval = hello("a", [Role.LEADER]).limits.heartbeat_ms / 1000
    cluster.send(">d", m.Ping(sequence=1), 0, after=interval)
    cluster.send("d", m.Pong(sequence=1), 0, after=2 * interval)
    given_up = m.Error(code=ErrorCode.HEARTBEAT_TIMEOUT, clause="H-3", text="")
    cluster.send(">d", given_up, 0, after=intervals * interval)
    assert cluster.clauses == clauses


# ---------------------------------------------------------------- sessions of `quorum`

QUORUM_CONTRACT = replace(CONTRACT, commit_profile=2)
GROUP = b"".join(hello(name, []).node_id for name in "axy")


def quorum_prefix(*tokens: int) -> Any:
    chain = prompt_chain(QUORUM_CONTRACT)
    chain.extend(tokens)
    return chain


ENLIST = m.Enlist(
    session=SESSION, contract=QUORUM_CONTRACT, group=GROUP, view=0, committed=3, model="target", profile=PROFILE,
    profile_text="", max_drafters=1,
)  # fmt: skip
ENLISTED = m.Enlisted(view=0, height=0, committed=3, position=3, digest=quorum_prefix().digest, tokens=())
FIRST_PREPARE = m.Prepare(
    view=0, height=1, position=3, base=quorum_prefix().digest, tokens=(10, 11), digest=quorum_prefix(10, 11).digest
)
VOTE = m.Vote(view=0, height=1, digest=quorum_prefix(10, 11).digest)
COMMIT = m.Commit(view=0, height=1, position=5, digest=quorum_prefix(10, 11).digest)
QUORUM_OPENING = [
    ("k", replace(OPEN, contract=QUORUM_CONTRACT)), (">x", ENLIST), (">y", ENLIST), ("x", ENLISTED),
    (">v", replace(ASSIGN, contract=QUORUM_CONTRACT)), ("v", ASSIGNED), (">k", replace(OPENED, group=GROUP, view=0)),
    (">v", m.Verify(round=1, position=3, base=quorum_prefix().short, tokens=())),
    ("v", m.Verdict(round=1, accepted=0, token=10, digest=quorum_prefix(10).short, margin=1)),
    (">v", m.Verify(round=2, position=4, base=quorum_prefix(10).short, tokens=())),
    ("v", m.Verdict(round=2, accepted=0, token=11, digest=quorum_prefix(10, 11).short, margin=1)),
]  # fmt: skip
LAST_PREPARE = m.Prepare(
    view=0,
    height=2,
    position=5,
    base=quorum_prefix(10, 11).digest,
    tokens=STREAM[2:],
    digest=quorum_prefix(*STREAM).digest,
    finish=Finish.LENGTH,
)


SECOND_PREPARE = m.Prepare(
    view=0, height=2, position=5, base=FIRST_PREPARE.digest, tokens=(12,), digest=quorum_prefix(10, 11, 12).digest
)
CATCH_UP = replace(SECOND_PREPARE, position=3, base=FIRST_PREPARE.base, tokens=(10, 11, 12))
FIRST_BLOCK = [*QUORUM_OPENING, (">x", FIRST_PREPARE), ("y", ENLISTED)]
NEXT_PROPOSE = m.Propose(position=6, base=prefix(10, 11, 12).short, tokens=(13,))
SECOND_VERDICT = m.Verdict(round=2, accepted=0, token=13, digest=prefix(10, 11, 12, 13).short, margin=1)
LAST_ROUND = final_round()[:2]
AT_THE_END = {"position": 9, "base": prefix(*STREAM).short}
# Description -> (violated clause, steps). The last step is the violation. Those of `Q-` follow the first block.
SENDER_VIOLATIONS = {
    "a gap between blocks": ("S-8", [(">k", m.Block(position=7, tokens=(13,)))]),
    "END with another digest": ("S-10", [(">k", m.End(finish=Finish.CLOSED, position=6, digest=bytes(32)))]),
    "unrequested origins": ("S-18", [(">k", m.Block(position=6, tokens=(13,), origins=b"\0"))]),
    "a message of another plane": ("CH-6", [(">v", ADVANCE)]),
    "a second opening message": ("CH-2", [(">v", ASSIGN)]),
    "a skipped round": ("V-2", [(">v", replace(SECOND_VERIFY, round=3))]),
    "too many nodes": ("V-5", [(">v", replace(SECOND_VERIFY, tokens=(1,) * 9))]),
    "VERIFY on another base": ("V-4", [(">v", replace(SECOND_VERIFY, base=bytes(16)))]),
    "VERIFY after a last verdict without `finish`": (
        "V-3",
        [LAST_ROUND[0], ("v", replace(LAST_ROUND[1][1], finish=None)),
         (">v", m.Verify(round=3, tokens=(), **AT_THE_END))],
    ),
    "FOLLOW on another base": ("V-14", [(">v", m.Follow(position=6, base=bytes(16), tokens=(13,)))]),
    "FOLLOW past the end": ("V-14", [*LAST_ROUND, (">v", m.Follow(tokens=(1,), **AT_THE_END))]),
    "VERDICT of another round": ("V-2", [(">v", SECOND_VERIFY), ("v", replace(SECOND_VERDICT, round=1))]),
    "VERDICT outside the tree": ("V-6", [(">v", SECOND_VERIFY), ("v", replace(SECOND_VERDICT, accepted=1))]),
    "VERDICT outside the vocabulary": (
        "V-6", [(">v", SECOND_VERIFY), ("v", replace(SECOND_VERDICT, token=64, digest=prefix(10, 11, 12, 64).short))],
    ),
    "trees without the feature": ("D-15", [(">e", replace(ATTACH, width=2))]),
    "ATTACHED with a model that is not offered": ("D-2", [(">e", ATTACH), ("e", m.Attached(model="other"))]),
    "more drafts than credit": ("D-6", [("d", replace(NEXT_PROPOSE, tokens=(1,) * 5))]),
    "a base that was never announced": ("D-10", [("d", m.Propose(position=2, base=prefix().short_at(2), tokens=(1,)))]),
    "a `ref` behind the prefix": ("D-7", [(">d", m.Advance(position=6, ref=2, tokens=(12,)))]),
    "ADVANCE to another position": ("D-7", [(">d", m.Advance(position=8, ref=0, tokens=(13,)))]),
    "PREPARE of another view": ("Q-21", [(">x", replace(SECOND_PREPARE, view=3))]),
    "PREPARE at the same height": ("Q-32", [(">x", replace(SECOND_PREPARE, height=1))]),
    "PREPARE on another base": ("Q-33", [(">x", replace(SECOND_PREPARE, base=bytes(32)))]),
    "a first PREPARE on another base": ("Q-33", [(">y", replace(FIRST_PREPARE, base=bytes(32)))]),
    "PREPARE with another digest": ("Q-25", [(">x", replace(SECOND_PREPARE, digest=bytes(32)))]),
    "COMMIT before the voter has the block": ("Q-39", [(">y", COMMIT)]),
    "COMMIT with another digest": ("Q-39", [(">x", replace(COMMIT, digest=bytes(32)))]),
    "another digest inside a catch-up": ("Q-39", [(">y", CATCH_UP), (">y", replace(COMMIT, digest=bytes(32)))]),
}  # fmt: skip


@pytest.mark.parametrize("what", SENDER_VIOLATIONS)
@pytest.mark.parametrize("mock_sends", ["an invalid message", "an undecodable frame"])
def test_sender_rules_still_apply_after_a_mock_breaks_a_rule(what, mock_sends):
    clause, steps = SENDER_VIOLATIONS[what]
    cluster = Cluster().play(*(FIRST_BLOCK if clause.startswith("Q-") else FIRST_ROUND))
    offender = "a" if steps[-1][0].startswith(">") else steps[-1][0]
    for link in cluster.links.values():
        for party in link.parties:
            party.judged = party.name == offender
            party.hello = replace(party.hello, features=())
        if mock_sends == "an undecodable frame":
            link.feed(cluster.now, True, encode_frame(MessageType.PROPOSE, 99, b"\xff"))
    if mock_sends == "an invalid message":
        cluster.send("k", BLOCK)
    assert not cluster.play(*steps[:-1]).clauses and not cluster.links["v"].seats[2].fair
    assert cluster.play(steps[-1]).clauses == [clause]
    assert cluster.links[steps[-1][0].lstrip(">")].rejected, "a mock would act on the message"


@pytest.mark.parametrize(
    ("base", "advances", "clauses"),
    [
        ((13,), [(7, 0, (13,)), (9, 4, (15,))], []),
        ((13,), [(9, 4, (15,)), (9, 0, ())], []),
        ((9,), [(7, 0, (13,)), (9, 4, (15,))], ["D-7"]),
        ((13,), [(8, 4, (15,))], ["D-7"]),
        ((13,), [(9, 4, (15,)), (9, 4, (15,))], ["D-7"]),
    ],
    ids=["announced later", "never announced", "off the path", "wrong position", "behind the prefix"],
)
def test_ref_to_a_draft_whose_base_was_unknown(base, advances, clauses):
    cluster = Cluster().play(*FIRST_ROUND)
    cluster.links["d"].parties[True].judged = False
    cluster.send("d", m.Propose(position=7, base=prefix(10, 11, 12, *base).short, tokens=(14,)))
    for position, ref, tokens in advances:
        cluster.send(">d", m.Advance(position=position, ref=ref, tokens=tokens))
    assert cluster.clauses == clauses


@pytest.mark.parametrize(
    ("height", "base", "clauses"), [(2, (10, 11), []), (2, (10, 9), ["Q-33"]), (1, (10, 11), ["Q-32"])]
)
def test_returning_voter_is_caught_up_from_its_committed_log(height, base, clauses):
    cluster = Cluster().play(*FIRST_BLOCK, ("x", VOTE), (">x", COMMIT))
    verify = m.Verify(round=3, position=5, base=quorum_prefix(10, 11).short, tokens=())
    verdict = m.Verdict(round=3, accepted=0, token=12, digest=quorum_prefix(10, 11, 12).short, margin=1)
    cluster.play((">v", verify), ("v", verdict), (">x", SECOND_PREPARE))
    cluster.links["x"].end(cluster.now)
    cluster.up("x")
    report = replace(ENLISTED, height=2, committed=5, position=6, digest=SECOND_PREPARE.digest, tokens=(10, 11, 12))
    digests = {"base": quorum_prefix(*base).digest, "digest": quorum_prefix(*base, 12).digest}
    cluster.play((">x", ENLIST), ("x", report), (">x", replace(SECOND_PREPARE, height=height, **digests)))
    assert cluster.clauses == clauses


@pytest.mark.parametrize(
    ("opened", "end", "clauses"),
    [
        ({}, {}, []),
        ({"group": GROUP[::-1]}, {}, ["Q-50"]),
        ({"model": "other"}, {}, ["S-14"]),
        ({}, {"finish": Finish.CLOSED}, ["Q-37"]),
        (None, {}, ["CH-7"]),
    ],
)
def test_resumed_stream_agrees_with_the_original(opened, end, clauses):
    cluster = Cluster().play(*QUORUM_OPENING, *quorum_ending())
    cluster.referee.streams[SESSION].contract = replace(QUORUM_CONTRACT, model="target")
    link = cluster.referee.link("k->x", *(Party(name, judged=True) for name in "kx"), alone=False)
    link.hear(cluster.now, False, 0, hello("x", [Role.VOTER]))
    link.hear(cluster.now, True, 1, m.Resume(session=SESSION, position=9, digest=quorum_prefix(*STREAM).digest))
    if opened is not None:
        link.hear(cluster.now, False, 1, replace(OPENED, **{"position": 9, "group": GROUP, "view": 0, **opened}))
    link.hear(cluster.now, False, 1, replace(quorum_ending()[-1][1], **end))
    assert cluster.clauses == clauses


def test_pending_obligations_under_quorum() -> None:
    cluster = Cluster().play(*QUORUM_OPENING)
    assert cluster.obligations == {("y", "Q-10"), ("a", "L-6")}
    assert cluster.play((">x", FIRST_PREPARE)).obligations == {("y", "Q-10"), ("x", "Q-20")}
    cluster.play(("y", ENLISTED))
    assert cluster.obligations == {("a", "Q-33"), ("x", "Q-20")}
    cluster.play((">y", FIRST_PREPARE), ("x", VOTE), ("y", VOTE))
    assert cluster.obligations == {("a", "Q-39"), ("a", "Q-35"), ("a", "L-6")}
    cluster.play((">x", COMMIT), (">y", COMMIT), (">k", m.Block(position=3, tokens=(10, 11))))
    assert cluster.obligations == {("a", "L-6")}
    cluster.play(
        (">v", m.Verify(round=3, position=5, base=quorum_prefix(10, 11).short, tokens=())),
        ("v", m.Verdict(round=3, accepted=0, token=12, digest=quorum_prefix(10, 11, 12).short, margin=1)),
    )
    assert cluster.obligations == {("a", "Q-36")}
    assert not cluster.clauses


def quorum_ending() -> list[tuple[str, Any]]:
    """The final block is voted on and delivered."""
    vote, block = m.Vote(view=0, height=2, digest=quorum_prefix(*STREAM).digest), m.Block(position=3, tokens=STREAM)
    end = m.End(finish=Finish.LENGTH, position=9, digest=quorum_prefix(*STREAM).digest)
    rest = m.Verdict(round=3, accepted=3, token=15, digest=quorum_prefix(*STREAM).short, margin=1, finish=Finish.LENGTH)
    return [
        (">x", FIRST_PREPARE), ("x", VOTE),
        (">v", m.Verify(round=3, position=5, base=quorum_prefix(10, 11).short, tokens=STREAM[2:5])), ("v", rest),
        (">x", LAST_PREPARE), ("x", vote), (">k", block), (">k", end),
    ]  # fmt: skip


def restart_leader(cluster: Cluster, instance: bytes = b"restarts") -> None:
    """Restart the leader without its in-memory state."""
    for name in ("k", "v", "x", "y"):
        cluster.links[name].end(cluster.now)
        cluster.up(name)
        leader = cluster.links[name].parties[False]
        assert leader.hello is not None
        leader.hello = replace(leader.hello, instance=instance)


ENLIST_VIEW_3 = [(">x", replace(ENLIST, view=3))]
QUORUM_VIOLATIONS: dict[str, tuple[str, str, list[tuple[str, Any]]]] = {
    "a verifier gets a later view before anybody has promised it": (
        "Q-30", "a", [*ENLIST_VIEW_3, (">v", replace(ASSIGN, contract=QUORUM_CONTRACT))],
    ),
    "a drafter gets an unpromised view": (
        "Q-30", "a", [*ENLIST_VIEW_3, (">d", replace(ATTACH, contract=QUORUM_CONTRACT))],
    ),
    "a block is proposed in an unpromised view": ("Q-30", "a", [*QUORUM_OPENING[:3], (">x", FIRST_PREPARE)]),
    "more followers than the client allowed": (
        "ROLE-1", "a", [QUORUM_OPENING[0], (">x", replace(ENLIST, followers=1))],
    ),
    "a voter reports state it never received": (
        "Q-17", "x",
        [*QUORUM_OPENING[:3],
         ("x", replace(ENLISTED, committed=4, position=4, digest=quorum_prefix(10).digest, tokens=(10,)))],
    ),
    "a leader asks for its view again after a restart": (
        "Q-15", "a", [*QUORUM_OPENING, (">x", FIRST_PREPARE), ("", restart_leader), (">x", ENLIST)],
    ),
    "a voter that voted for the end is told that its leader resigned": (
        "Q-37", "a",
        [*QUORUM_OPENING, *quorum_ending(),
         ("", lambda c: c.send(">x", m.Dismiss(reason=DismissReason.RESIGNED), after=2.0))],
    ),
}  # fmt: skip


@pytest.mark.parametrize("what", QUORUM_VIOLATIONS)
def test_each_quorum_violation_is_detected(what: str) -> None:
    clause, party, steps = QUORUM_VIOLATIONS[what]
    cluster = Cluster().play(*steps)
    assert [(violation.clause, violation.party) for violation in cluster.referee.breaches] == [(clause, party)]


@pytest.mark.parametrize(("known", "clauses"), [(3, []), (5, ["Q-17"])])
def test_a_log_may_depart_from_the_stream_where_it_is_not_committed(known: int, clauses: list[str]) -> None:
    cluster = Cluster().play(
        *QUORUM_OPENING, (">x", FIRST_PREPARE), ("x", VOTE), (">k", m.Block(position=3, tokens=(10, 11)))
    )
    cluster.links["y"].parties[True].whole = False  # it may have received a COMMIT on an unobserved link
    cluster.send(">y", replace(ENLIST, view=3, committed=5), 4)
    cluster.send(
        "y", replace(ENLISTED, committed=known, position=6, digest=quorum_prefix(20, 21, 22).digest, tokens=(22,)), 4
    )
    assert cluster.clauses == clauses


def test_abandoned_view_may_be_requested_again() -> None:
    cluster = Cluster().play(*ENLIST_VIEW_3, (">x", m.Dismiss(reason=DismissReason.RESIGNED)))
    cluster.send(">x", replace(ENLIST, view=3), 4, after=2.0)
    assert not cluster.clauses and cluster.obligations == {("x", "Q-10")}


@pytest.mark.parametrize(("refused", "clauses"), [(True, []), (False, ["Q-45"])])
def test_rejected_leader_may_retry_with_another_profile(refused: bool, clauses: list[str]) -> None:
    cluster = Cluster().play(*ENLIST_VIEW_3)
    if refused:
        cluster.send("x", m.Error(code=ErrorCode.LEADER_ALIVE, clause="Q-14", text="has a leader"))
    cluster.send(">y", replace(ENLIST, view=3, profile=bytes(32)), after=2.0)
    assert cluster.clauses == clauses


@pytest.mark.parametrize("abandoned_view", [3, 6])
@pytest.mark.parametrize(("voters", "clauses"), [("y", []), ("x", []), ("", ["Q-34"])])
def test_votes_count_when_an_abandoned_takeover_is_observed_late(abandoned_view, voters, clauses):
    """The link to `y` lags, so its part of the first attempt is seen after the second attempt has reached `x`."""
    cluster = Cluster()
    report = replace(ENLISTED, height=1, position=5, digest=FIRST_PREPARE.digest, tokens=(10, 11))
    for name in "xy":
        cluster.send(f">{name}", replace(ENLIST, view=abandoned_view))
        cluster.send(f">{name}", m.Dismiss(reason=DismissReason.RESIGNED))
        cluster.send(f">{name}", replace(ENLIST, view=6), 4)
    for name in "xy":
        cluster.send(name, report, 4)
        cluster.send(f">{name}", replace(FIRST_PREPARE, view=6, height=2), 4)
    for name in voters:
        cluster.send(name, replace(VOTE, view=6, height=2), 4)
    cluster.send(">y" if voters == "x" else ">x", replace(COMMIT, view=6, height=2), 4)
    assert cluster.clauses == clauses


def test_view_may_be_requested_again_after_crash_before_promise() -> None:
    assert not Cluster().play(*ENLIST_VIEW_3, ("", restart_leader), *ENLIST_VIEW_3).clauses


@pytest.mark.parametrize(("enlist", "clauses"), [(ENLIST, ["Q-17"]), (replace(ENLIST, followers=1), [])])
def test_voter_is_checked_only_against_observed_messages(enlist: m.Enlist, clauses: list[str]) -> None:
    """The suite's leader returns in the same view, and the voter claims too much.

    After an invalid ENLIST the referee does not track COMMITs, so it cannot judge the claim.
    """
    cluster = Cluster().play(*QUORUM_OPENING, (">x", FIRST_PREPARE))
    for message, instance in ((enlist, b"a second"), (ENLIST, b"the last")):
        restart_leader(cluster, instance)
        cluster.links["x"].parties[False].judged = False
        cluster.send(">x", message)
    cluster.send("x", replace(ENLISTED, committed=5, position=5, digest=FIRST_PREPARE.digest, tokens=(10, 11)))
    assert cluster.clauses == clauses


def test_reader_is_notified_of_a_changed_target() -> None:
    cluster = Cluster()
    opened = replace(OPENED, group=GROUP, view=0)
    cluster.play(*QUORUM_OPENING)
    link = cluster.referee.link("k->x", *(Party(name, judged=True, whole=True) for name in ("k", "x")), alone=False)
    link.hear(cluster.now, False, 0, hello("x", [Role.VOTER]))
    link.hear(cluster.now, True, 0, hello("k", [Role.CLIENT]))
    for by_dialer in (True, False):
        link.hear(cluster.now, by_dialer, 0, m.Ready(negotiated=bytes(32)))
    link.hear(cluster.now, True, 1, m.Resume(session=SESSION, position=3, digest=quorum_prefix().digest))
    link.hear(cluster.now, False, 1, opened)
    assert ("x", "Q-54") not in cluster.obligations
    cluster.referee.ballots[link.parties[False].node, SESSION].target = "target", bytes(32)
    assert ("x", "Q-54") in cluster.obligations


# ---------------------------------------------------------------- recorded sessions


def recorded(kind: str) -> list[dict[str, Any]]:
    names = [name for name in files(HERE) if name.startswith(kind)]
    return [each["request"]["transcript"] for name in names for each in load(name, HERE, KIND)]


def test_valid_recordings_have_no_violations() -> None:
    sessions = [of_transcript(transcript) for transcript in recorded("session")]
    assert len(sessions) > 50
    assert [session.breaches for session in sessions if session.breaches] == []


def test_history_reveals_most_level_2_violations() -> None:
    found = [bool(of_transcript(transcript).breaches) for transcript in recorded("breach")]
    assert sum(found) >= 92  # the others are in HELLO, or in what a receiver alone knows


def test_capture_is_checked_from_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    right, wrong = recorded("session")[0], recorded("breach-crowded-leader")[0]
    path = tmp_path / "captured.jsonl"
    path.write_text(json.dumps(right))
    assert main(["judge", str(path)]) == PASSED
    path.write_text("".join(json.dumps(each) + "\n" for each in (right, wrong)))
    assert main(["judge", str(path)]) == FAILED
    assert "2 sessions judged, 1 breach" in capsys.readouterr().out
    path.write_text("{}")
    assert main(["judge", str(path)]) == 2
    assert "run --json FILE --wire all" in capsys.readouterr().err


# ---------------------------------------------------------------- randomized scenarios, injected errors


class Weather(RandomScenario):
    length = 40

    @act(3)
    async def rain(self) -> str:
        return "rain"

    @act(1)
    async def sun(self) -> str:
        return "sun"


def test_scenario_depends_only_on_its_seed() -> None:
    draw: Callable[[int], Any] = lambda seed: draw_steps(Weather, random.Random(seed))  # noqa: E731
    assert draw(1) == draw(1) != draw(2)
    names = [step.act for step in draw(1)]
    assert len(names) == 40 and names.count("rain") > names.count("sun") > 0


def test_extra_scenario_is_selectable_by_name() -> None:
    names = ["lives/voter-25", "lives/voter-1", "lives/voter-*", "lives/nobody-3", "voter/promise", "lives/voter-25"]
    assert [each.id for each in cases_by_id(load_cases(), names)] == ["lives/voter-25"]


def test_planted_errors_fit_the_examples() -> None:
    for error in (*PLANTED.values(), *DRAWN.values(), *DIMENSIONS.values(), *(bug for _, bug in PRESSURE)):
        sources: dict[str, str] = {}
        for edit in error.edits:
            before = sources.get(edit.file) or (EXAMPLES / error.example / edit.file).read_text("utf-8")
            sources[edit.file] = edit.applied(before)
    assert len(DRAWN) == 30 and DRAWN.keys() <= requirements().keys()
    assert len(PLANTED) > 30 and len(kept_aside(PLANTED)) == len(PLANTED) // 2


def test_under_quorum_close_is_answered_after_the_vote_on_the_closing_block() -> None:
    closing = replace(FIRST_PREPARE, finish=Finish.CLOSED)
    end = m.End(finish=Finish.CLOSED, position=3, digest=quorum_prefix().digest)
    cluster = Cluster().play(*QUORUM_OPENING, ("k", m.Close()))
    assert ("a", "S-15") in cluster.obligations
    assert ("a", "S-15") not in cluster.play((">x", closing)).obligations
    assert ("a", "S-15") in cluster.play(("x", VOTE)).obligations
    assert not cluster.play((">k", end)).clauses
    assert Cluster().play(*QUORUM_OPENING, ("k", m.Close()), (">x", closing), (">k", end)).clauses == ["Q-37"]


def test_under_quorum_a_session_may_go_on_if_its_client_leaves_before_opened() -> None:
    cluster = Cluster().play(*QUORUM_OPENING[:5])
    cluster.links["k"].end(cluster.now)
    assert ("a", "L-13") not in cluster.obligations
    cluster.play((">x", m.Dismiss(reason=DismissReason.SESSION_ENDED)))
    assert ("a", "L-13") in cluster.obligations and not cluster.clauses, (
        "if it ends instead, it must release all its peers"
    )


def test_a_lost_verifier_is_replaced_while_votes_are_outstanding() -> None:
    cluster = Cluster().play(*QUORUM_OPENING, (">x", FIRST_PREPARE))
    assert ("a", "L-4") not in cluster.obligations
    cluster.links["v"].end(cluster.now)
    assert ("a", "L-4") in cluster.obligations


def test_fields_that_are_passed_on_stay_as_they_were() -> None:
    other = replace(CONTRACT, max_tokens=7)
    assert Cluster().play(*FIRST_ROUND[:1], (">v", replace(ASSIGN, contract=other))).clauses == ["S-12"]
    assert Cluster().play(*FIRST_ROUND[:4], (">d", replace(ATTACH, contract=other))).clauses == ["S-12"]
    assert Cluster().play(*FIRST_ROUND[:3], (">k", replace(OPENED, profile_text="other"))).clauses == ["S-16"]

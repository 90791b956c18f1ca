"""How a leader selects and enlists voters, and validates their reports (clauses Q-1, Q-4, Q-30, Q-31)."""

from __future__ import annotations

from typing import Any

import pytest

from dsdproto.effects import LOCAL_FAR, LOCAL_NEAR, Effect, LinkDown, LinkUp, Received, Refuse, Send
from dsdproto.errors import PeerError
from dsdproto.policy.routing import RoundRobin
from dsdproto.registry import DismissReason, ErrorCode, Role
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.leader.commit import MAX_KNOWN_VOTERS
from dsdproto.roles.leader.session import TakeOver, TargetInfo
from dsdproto.session import chain_of
from dsdproto.wire.messages import (
    Assign,
    Assigned,
    Attach,
    Dismiss,
    Enlist,
    Enlisted,
    Error,
    Open,
    Opened,
    Prepare,
    Release,
    Verify,
    Vote,
)
from tests.support.commit_cases import CONTRACT, GROUP, HELLOS, PROMPT_LENGTH, SESSION, digest
from tests.support.simulated_cluster import contract, hello, offer

LEADER_HELLO = hello("ada", [Role.LEADER, Role.VOTER, Role.VERIFIER], [offer(Role.VERIFIER, "m")])
BOB, CID, DAN, CLIENT = 2, 3, 4, 9
"""links of the leader ``ada`` to others"""
Key = tuple[int, int]  # (link, channel)


def report(tokens: tuple[int, ...] = (), view: int = 0, height: int = 0, **more: Any) -> Enlisted:
    """Return the ENLISTED message of a voter whose log after the prompt is ``tokens``."""
    fields: dict[str, Any] = {
        "view": view,
        "height": height,
        "committed": PROMPT_LENGTH,
        "position": PROMPT_LENGTH + len(tokens),
        "digest": digest(tokens),
        "tokens": tokens,
    }
    return Enlisted(**fields | more)


class LeaderHarness:
    """A harness for the leader ``ada``, with a local verifier and voter. Records the messages that it sends."""

    def __init__(self, **config: Any) -> None:
        self.channels = 0
        self.sent: list[tuple[Key, Any]] = []
        self.refused: list[tuple[Key, PeerError]] = []
        self.leader = Leader(LeaderConfig(**config), self._channel)
        # Both ends of the in-process link between the leader and its own node's voter and verifier.
        self.do(LinkUp(LOCAL_NEAR, LEADER_HELLO, frozenset(), True))
        self.do(LinkUp(LOCAL_FAR, LEADER_HELLO, frozenset(), False))

    def _channel(self, link: int) -> int:
        self.channels += 1
        return self.channels

    def do(self, event: Any) -> list[Effect]:
        effects = self.leader.handle(event, 0.0)
        self.sent += [((effect.link, effect.channel), effect.message) for effect in effects if isinstance(effect, Send)]
        self.refused += [
            ((effect.link, effect.channel), effect.error) for effect in effects if isinstance(effect, Refuse)
        ]
        return effects

    def link(self, link: int, name: str, *roles: Role) -> None:
        self.do(LinkUp(link, hello(name, list(roles or (Role.LEADER, Role.VOTER)), []), frozenset(), True))

    def take_over(self) -> None:
        """Take over in view 3 of the group of ada, bob and cid."""
        for link, name in ((BOB, "bob"), (CID, "cid")):
            self.do(LinkUp(link, HELLOS[name], frozenset(), True))
        target = TargetInfo("m", b"\x01" * 32, "tm-1")
        self.do(TakeOver(SESSION, CONTRACT, GROUP, 3, (), False, target, 8))

    def enlist_channel(self, link: int) -> Key:
        """Return the channel of the last ENLIST sent on ``link``."""
        return [key for key, message in self.sent if key[0] == link and isinstance(message, Enlist)][-1]

    def answer(self, link: int, message: Any) -> None:
        """Deliver a reply from the voter on ``link``, on the channel of its last ENLIST."""
        self.do(Received(*self.enlist_channel(link), message))

    def all(self, kind: type) -> list[tuple[int, Any]]:
        """Return (link, message) for each sent message of this type."""
        return [(key[0], message) for key, message in self.sent if isinstance(message, kind)]


def test_a_takeover_does_not_hash_the_log_again(monkeypatch):
    """Timers start at the event, so hashing would shorten the time that voters have to reply."""
    chain, ada = chain_of(CONTRACT, (5, 6)), LeaderHarness()
    for link, name in ((BOB, "bob"), (CID, "cid")):
        ada.do(LinkUp(link, HELLOS[name], frozenset(), True))
    monkeypatch.delattr("dsdproto.prefix.sha256")
    ada.do(TakeOver(SESSION, CONTRACT, GROUP, 3, (5, 6), True, TargetInfo("m", b"\x01" * 32, "tm-1"), 8, chain=chain))
    assert [enlist.committed for _, enlist in ada.all(Enlist)] == [chain.position] * 2


def test_a_takeover_takes_one_turn_of_the_router():
    router = RoundRobin(turn=0)
    ada = LeaderHarness(router=router)
    ada.take_over()
    assert router.turn == 0, "routing waits for a majority"
    for link in (BOB, LOCAL_NEAR):
        ada.answer(link, report())
    assert len(ada.all(Assign)) == router.turn == 1


# ---------------------------------------------------------------- inconsistent reports (clause Q-31)


def test_q31_inconsistent_voter_alone_is_rejected():
    ada = LeaderHarness()
    ada.take_over()
    ada.answer(BOB, report(committed=PROMPT_LENGTH + 4))
    ((key, error),) = ada.refused
    assert key == ada.enlist_channel(BOB) and (error.code, error.clause) == (ErrorCode.LEDGER_MISMATCH, "Q-31")
    ada.answer(CID, report((5, 6), 0, 2))
    ada.answer(LOCAL_NEAR, report((5,), 0, 1))
    assert {link for link, _ in ada.all(Prepare)} == {CID, LOCAL_NEAR}


OVERCOMMITTED_REPORT = report((5, 6, 7, 8), 0, 4, committed=PROMPT_LENGTH + 4)
BEST_REPORT = report((5,), 1, 2)
INCONSISTENT_REPORTS = {
    "more committed than the best log holds": (OVERCOMMITTED_REPORT, BEST_REPORT),
    "a log with a wrong digest": (report((5, 6), 2, 9, digest=digest((5, 7))), BEST_REPORT),
    "a log with a gap": (report((5, 6), 2, 9, position=PROMPT_LENGTH + 3), BEST_REPORT),
}


@pytest.mark.parametrize(("bad_report", "own"), INCONSISTENT_REPORTS.values(), ids=INCONSISTENT_REPORTS)
def test_q31_inconsistent_report_makes_the_leader_resign(bad_report, own):
    ada = LeaderHarness()
    ada.take_over()
    ada.answer(BOB, bad_report)
    ada.answer(LOCAL_NEAR, own)
    ((key, error),) = ada.refused
    assert key == ada.enlist_channel(BOB), "the error goes to the inconsistent voter"
    assert (error.code, error.clause) == (ErrorCode.LEDGER_MISMATCH, "Q-31")
    assert not ada.all(Prepare) and not ada.leader.sessions
    resigned = Dismiss(reason=int(DismissReason.RESIGNED))
    assert sorted(ada.all(Dismiss)) == sorted([(LOCAL_NEAR, resigned), (CID, resigned)], key=lambda pair: pair[0])
    assert not ada.leader.seats  # No channel is left open.


def test_q31_late_inconsistent_voter_loses_only_its_channel():
    ada = LeaderHarness()
    ada.take_over()
    ada.answer(CID, report((5, 6), 0, 2))
    ada.answer(LOCAL_NEAR, report())
    ada.answer(BOB, OVERCOMMITTED_REPORT)
    ((key, error),) = ada.refused
    assert key == ada.enlist_channel(BOB) and error.clause == "Q-31"
    assert {link for link, _ in ada.all(Prepare)} == {CID, LOCAL_NEAR}
    for link in (CID, LOCAL_NEAR):
        ada.answer(link, Vote(view=3, height=3, digest=digest((5, 6))))
    ballot = ada.leader.sessions[SESSION].ballot
    assert ballot is not None and ballot.committed == PROMPT_LENGTH + 2


# ---------------------------------------------------------------- group creation (clauses)


def open_session(ada: LeaderHarness) -> tuple[str, ...] | PeerError:
    """Open a session, and return the names of its group's members, or the error."""
    ada.link(CLIENT, "client", Role.CLIENT)
    before = len(ada.refused)
    ada.do(Received(CLIENT, 1, Open(session=SESSION, contract=CONTRACT, max_drafters=0, origins=0)))
    if len(ada.refused) > before:
        assert ada.refused[-1][0] == (CLIENT, 1) and not ada.leader.sessions
        return ada.refused[-1][1]
    ballot = ada.leader.sessions[SESSION].ballot
    assert ballot is not None
    return tuple(node_id.rstrip(b"\0").decode() for node_id in ballot.members)


def test_q4_connected_voters_come_first_and_leaders_among_them():
    ada = LeaderHarness(group_size=5)
    ada.link(BOB, "bob", Role.VOTER)
    ada.link(CID, "cid")
    ada.link(DAN, "dan", Role.VERIFIER)
    ada.link(5, "eve", Role.VOTER)
    ada.link(6, "fay")
    ada.do(LinkDown(CID, "gone"))
    ada.do(LinkDown(5, "gone"))
    assert open_session(ada) == ("ada", "fay", "bob", "cid", "eve")


def test_q4_connected_voters_are_preferred():
    ada = LeaderHarness()
    for link, name in ((BOB, "bob"), (CID, "cid"), (DAN, "dan")):
        ada.link(link, name, *([Role.VOTER] if name == "dan" else []))
    ada.do(LinkDown(BOB, "gone"))
    assert open_session(ada) == ("ada", "cid", "dan")


def test_q4_most_recently_lost_voter_is_preferred():
    ada = LeaderHarness()
    for link, name in ((BOB, "bob"), (CID, "cid"), (DAN, "dan")):
        ada.link(link, name)
    ada.do(LinkDown(CID, "gone"))
    ada.do(LinkDown(BOB, "gone"))
    assert open_session(ada) == ("ada", "dan", "bob")


def test_q4_node_that_returns_without_voting_is_not_selected():
    ada = LeaderHarness()
    ada.link(BOB, "bob")
    ada.link(CID, "cid")
    ada.do(LinkDown(CID, "gone"))
    ada.link(CID, "cid", Role.LEADER)
    ada.do(LinkDown(CID, "gone"))
    refused = open_session(ada)
    assert isinstance(refused, PeerError)
    assert (refused.code, refused.clause) == (ErrorCode.QUORUM_UNAVAILABLE, "Q-4")


def test_q43_local_voter_error_reaches_the_client():
    ada = LeaderHarness()
    for link, name in ((BOB, "bob"), (CID, "cid")):
        ada.link(link, name)
    open_session(ada)
    ada.answer(BOB, report())
    ada.answer(LOCAL_NEAR, Error(code=int(ErrorCode.OVERLOADED), clause="Q-63", text="no room"))
    assert ada.refused[-1][0] == (CLIENT, 1)
    assert ada.refused[-1][1].text == "the voter of the leader's own node refused: no room"


@pytest.mark.parametrize(
    ("size", "num_connected", "creates_group"), [(3, 0, False), (3, 1, True), (5, 1, False), (5, 2, True)]
)
def test_q4_majority_is_required(size, num_connected, creates_group):
    ada = LeaderHarness(group_size=size)
    for number in range(size - 1):
        ada.link(BOB + number, f"node{number}")
    for number in range(num_connected, size - 1):
        ada.do(LinkDown(BOB + number, "gone"))
    group = open_session(ada)
    if creates_group:
        assert len(group) == size  # type: ignore[arg-type]
    else:
        assert isinstance(group, PeerError) and group.code == ErrorCode.QUORUM_UNAVAILABLE
        assert (
            f"{1 + num_connected} voters are connected" in group.text
            and f"{size - 1 - num_connected} more" in group.text
        )


def test_q4_unknown_nodes_are_not_selected():
    ada = LeaderHarness()
    ada.link(BOB, "bob")
    refused = open_session(ada)
    assert isinstance(refused, PeerError) and "a group has 3, and 2 of them must be connected" in refused.text


def test_q4_returning_voter_is_enlisted_and_counted():
    ada = LeaderHarness()
    ada.link(BOB, "bob")
    ada.link(CID, "cid")
    ada.do(LinkDown(CID, "gone"))
    assert open_session(ada) == ("ada", "bob", "cid")
    assert {link for link, _ in ada.all(Enlist)} == {BOB}
    ada.answer(BOB, report())
    ada.answer(LOCAL_NEAR, report())
    ada.link(DAN, "cid")  # on another link
    assert ada.enlist_channel(DAN)
    ada.answer(DAN, report())
    ballot = ada.leader.sessions[SESSION].ballot
    assert ballot is not None and [member.enlisted for member in ballot.members.values()] == [True] * 3


def test_q4_known_voters_are_evicted_oldest_first():
    ada = LeaderHarness(group_size=9)
    for number in range(MAX_KNOWN_VOTERS + 5):
        ada.link(100, f"node{number}")
        ada.do(LinkDown(100, "gone"))
    assert [hello.node_id.rstrip(b"\0").decode() for hello in ada.leader.met.values()] == [
        f"node{number}" for number in range(5, MAX_KNOWN_VOTERS + 5)
    ]


# ---------------------------------------------------------------- workers during group creation (clause Q-30)

READY = Assigned(model="m", profile=b"\x01" * 32, profile_text="tm-1", max_nodes=16, max_context=4096)


def start_group(ada: LeaderHarness) -> Key:
    """Request a session with three voters, and return the leader's channel to its verifier."""
    ada.link(BOB, "bob")
    ada.link(CID, "cid")
    assert open_session(ada) == ("ada", "bob", "cid")
    return next(key for key, message in ada.sent if isinstance(message, Assign))


def deliver_promises(ada: LeaderHarness) -> None:
    ada.answer(BOB, report())
    ada.answer(LOCAL_NEAR, report())


@pytest.mark.parametrize("verifier_first", [True, False])
def test_q30_prefill_overlaps_group_creation(verifier_first):
    ada = LeaderHarness()
    channel = start_group(ada)
    steps = [lambda: ada.do(Received(*channel, READY)), lambda: deliver_promises(ada)]
    for step in steps if verifier_first else reversed(steps):
        assert not ada.all(Opened) and not ada.all(Verify)
        step()
    assert [link for link, _ in ada.all(Opened)] == [CLIENT]
    assert len(ada.all(Verify)) == 1 and len(ada.all(Assign)) == 1


def test_q30_founder_passes_the_adopted_log_to_workers():
    ada = LeaderHarness()
    channel = start_group(ada)
    ada.do(Received(*channel, READY))
    ada.answer(BOB, report((5, 6), 0, 2))
    ada.answer(LOCAL_NEAR, report())
    assert [key for key, message in ada.sent if isinstance(message, Release)] == [channel]
    (_, first), (_, second) = ada.all(Assign)
    assert (first.committed, second.committed) == ((), (5, 6))
    assert not ada.all(Verify)


def test_q30_voters_are_dismissed_if_no_verifier_accepts_a_new_session():
    ada = LeaderHarness()
    start_group(ada)
    text = "out of memory"
    for _ in (LOCAL_NEAR, LOCAL_FAR):  # both ends of the local link announce a verifier
        channel = [key for key, message in ada.sent if isinstance(message, Assign)][-1]
        ada.do(Received(*channel, Error(code=int(ErrorCode.COMPUTE_FAILED), clause="V-9", text=text)))
    ((key, error),) = ada.refused
    assert key == (CLIENT, 1) and text in error.text
    assert {link for link, _ in ada.all(Dismiss)} == {BOB, CID} and not ada.leader.sessions


@pytest.mark.parametrize("creates_group", [True, False])
def test_q30_late_worker_attaches_only_to_a_founding_session(creates_group):
    """A leader that takes over does not know yet where the stream ends."""
    ada = LeaderHarness()
    if creates_group:
        ada.link(BOB, "bob")
        ada.link(CID, "cid")
        ada.link(CLIENT, "client", Role.CLIENT)
        ada.do(Received(CLIENT, 1, Open(session=SESSION, contract=CONTRACT, max_drafters=2, origins=0)))
    else:
        ada.take_over()
    ada.do(LinkUp(DAN, hello("dan", [Role.DRAFTER], [offer(Role.DRAFTER, "d")]), frozenset(), True))
    assert [link for link, _ in ada.all(Attach)] == ([DAN] if creates_group else [])


# ---------------------------------------------------------------- roles that were not declared (clause C-9)


def test_c9_a_member_that_is_no_voter_is_not_enlisted():
    ada = LeaderHarness()
    ada.link(BOB, "bob", Role.LEADER)
    ada.link(CID, "cid", Role.VOTER)
    ada.do(TakeOver(SESSION, CONTRACT, GROUP, 3, (), False, TargetInfo("m", b"\x01" * 32, "tm-1"), 8))
    assert {link for link, _ in ada.all(Enlist)} == {CID}


@pytest.mark.parametrize("role", [Role.VERIFIER, Role.DRAFTER])
def test_c9_models_of_a_node_that_has_not_the_role_for_them_are_not_used(role):
    leader = Leader(LeaderConfig(), lambda link: 7)
    for link, name, roles, models in (
        (1, "client", [Role.CLIENT], []),
        (2, "bob", [Role.VOTER], [offer(role, "m")]),
        (3, "cid", [Role.VERIFIER], [offer(Role.VERIFIER, "m")] if role is Role.DRAFTER else []),
    ):
        leader.handle(LinkUp(link, hello(name, roles, models), frozenset(), True), 0.0)
    opening = Open(session=SESSION, contract=contract((3, 1, 4), max_tokens=4), max_drafters=8, origins=0)
    effects = leader.handle(Received(1, 1, opening), 0.0)
    sent = {effect.link for effect in effects if isinstance(effect, Send)}
    if role is Role.DRAFTER:
        assert sent == {3}, "the session begins, without that drafter"
    else:
        (refusal,) = [effect.error for effect in effects if isinstance(effect, Refuse)]
        assert refusal.code is ErrorCode.MODEL_UNAVAILABLE and not sent

"""Every role state machine handles every message and event in every state without raising.

The states are node snapshots from a real run. Each snapshot receives each sample message on every open channel and on
one that is not open. Then the node's invariants are checked.
"""

from __future__ import annotations

import dataclasses
import pickle
from functools import cache
from typing import Any

import pytest

from dsdproto.effects import Computed, LinkDown, LinkUp, Refuse, TimerFired
from dsdproto.errors import LocalError
from dsdproto.invariants import check_node
from dsdproto.node import NodeMachine
from dsdproto.policy._followers import FollowerPolicy
from dsdproto.registry import ErrorCode, Role
from dsdproto.roles.drafter import Drafter
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.verifier import Verifier
from dsdproto.wire.messages import (
    Advance,
    Assign,
    Assigned,
    Attach,
    Attached,
    Block,
    Capacity,
    Close,
    Detach,
    End,
    Error,
    Follow,
    Followed,
    Open,
    Opened,
    Propose,
    Release,
    Verdict,
    Verify,
)
from tests.support.exhaustive import clone, deliver_all
from tests.support.simulated_cluster import Cluster, contract, offer

CONTRACT = contract(max_tokens=12)
SAMPLES: list[Any] = [
    Open(session=b"\x07" * 16, contract=CONTRACT, max_drafters=2, origins=1),
    Open(session=bytes(16), contract=CONTRACT, max_drafters=2, origins=1),
    Opened(position=5, model="m", profile=bytes(32), profile_text=""),
    Opened(position=4, model="m", profile=bytes(32), profile_text=""),
    Block(position=5, tokens=(1, 2)),
    Block(position=6, tokens=(511,), origins=b"\x01"),
    Block(position=9, tokens=(600,)),
    End(finish=0, position=5, digest=bytes(32)),
    Close(),
    Attach(session=bytes(16), contract=CONTRACT, committed=(1,), credit=4, window=2, width=2),
    Attach(session=bytes(16), contract=contract(digest=bytes(32)), committed=(), credit=0, window=1, width=1),
    Attached(model="m"),
    Propose(position=5, base=bytes(16), tokens=(1, 2, 3)),
    Propose(position=6, base=b"\x01" * 16, tokens=(1, 1), parents=b"\x00\x00", scores=b"\x00\xff"),
    Propose(position=5, base=bytes(16), tokens=(9999,)),
    Propose(position=2**32 - 1, base=bytes(16), tokens=tuple(range(255))),
    Advance(position=6, ref=0, tokens=(1,)),
    Advance(position=7, ref=1, tokens=()),
    Advance(position=5, ref=99, tokens=(), credit=0, window=1),
    Advance(position=0, ref=0, tokens=(9999,)),
    Detach(reason=4),
    Assign(session=bytes(16), contract=CONTRACT, committed=(1, 2)),
    Assign(session=bytes(16), contract=contract(profile=bytes(32)), committed=()),
    Assigned(model="m", profile=bytes(32), profile_text="", max_nodes=3, max_context=64),
    Verify(round=1, position=5, base=bytes(16), tokens=()),
    Verify(round=2, position=6, base=bytes(16), tokens=(1, 1), parents=b"\x00\x00"),
    Verdict(round=1, accepted=0, token=3, digest=bytes(16), margin=0),
    Verdict(round=2, accepted=255, digest=bytes(16), margin=0, finish=0, compute_us=1, rows=1, queue_us=0),
    Release(),
    Assign(session=b"\x08" * 16, contract=CONTRACT, committed=(1,), follow=1),
    Assigned(model="m", profile=bytes(32), profile_text="", max_nodes=3, max_context=64, computed=2),
    Follow(position=5, base=bytes(16), tokens=(1, 2)),
    Follow(position=6, base=b"\x01" * 16, tokens=(9999,)),
    Followed(position=5),
    Followed(position=2**32 - 1, differs=3),
    Capacity(role=4, sessions=3, room=0, busy=65536, leaving_ms=1000),
    Error(code=int(ErrorCode.OVERLOADED), clause="V-9", text="no room"),
    Error(code=int(ErrorCode.COMPUTE_FAILED), clause="V-8", text="no"),
    Error(code=0x7777, clause="?", text=""),
]


def shape(machine: NodeMachine) -> tuple[Any, ...]:
    """Return a key that is equal for states that differ only in positions and counts."""
    parts: list[Any] = [len(machine.links), sorted(machine.owners.items())]
    for role in machine.roles.values():
        for session in getattr(role, "sessions", {}).values():
            match role:
                case Leader():
                    verifier = session.verifier
                    parts.append(
                        (session.opened, verifier and verifier.ready, session.in_flight is None, session.waited)
                    )
                    parts += [(follower.ready, follower.owed) for follower in session.followers.values()]
                    for d in session.drafters.values():
                        parts.append((bool(d.known), d.lag.since is None, d.rounds > 0))
                case Verifier():
                    parts.append((session.pending is None, session.in_job, session.ended, session.cached == 0))
                case Drafter():
                    parts.append((bool(session.tree.nodes), bool(session.tree.unsent), role.job is None))
                case _:
                    parts.append(session.state)
    return tuple(map(str, parts))


@cache
def collect_states() -> list[tuple[str, NodeMachine, float]]:
    """Return one node snapshot per state shape, from a run with two drafters and two remote verifiers."""
    states: list[tuple[str, NodeMachine, float]] = []
    seen: set[tuple[Any, ...]] = set()
    cluster = Cluster(leader=LeaderConfig(following=FollowerPolicy(least_seconds=0.0)))
    cluster.leader_node()
    for name in ("target", "second"):
        cluster.target(name, leads=False, checks=True)
        cluster.world.connect("leader", name, 0.002)
    cluster.drafter("drafter1", 0.8, leader="leader")
    cluster.drafter("drafter2", 0.5, leader="leader", number=2)

    def keep(node: Any, event: Any) -> None:
        key = (node.name, *shape(node.machine))
        if key not in seen:
            seen.add(key)
            states.append((node.name, clone(node.machine), cluster.world.now))

    cluster.world.observe = keep
    session = cluster.open(CONTRACT, leader="leader", followers=1)
    cluster.finish(session)
    cluster.check(session, CONTRACT)
    return states


@pytest.mark.parametrize(
    ("name", "stride"),
    [
        *((name, 1) for name in ("client", "target", "second", "drafter1")),
        ("leader", 3),
        pytest.param("leader", 1, marks=pytest.mark.slow),
    ],
)
def test_every_state_handles_every_message(name, stride):
    states = [state for state in collect_states() if state[0] == name]
    handled, refused = deliver_all(states[::stride], name, SAMPLES)
    assert handled > 200
    assert refused > handled / 20  # invalid messages get explicit errors


@pytest.mark.parametrize("name", ["client", "leader", "target", "drafter1"])
def test_every_state_survives_every_other_event(name):
    role = {"client": Role.CLIENT, "leader": Role.LEADER, "target": Role.VERIFIER, "drafter1": Role.DRAFTER}[name]
    for owner, state, now in collect_states():
        if owner != name:
            continue
        hello = dataclasses.replace(state.hello, models=(offer(Role.DRAFTER, "x"), offer(Role.VERIFIER, "y")))
        events: list[Any] = [LinkUp(77, hello, frozenset(), True), LinkUp(78, hello, frozenset({1, 3, 5}), False)]
        events += [LinkDown(link, "gone") for link in state.links]
        events += [LinkDown(12345, "never was")]
        events += [TimerFired((role, key)) for key in [(2, 1), ("drafts", (2, 1)), ("verifier", (2, 1)), "odd"]]
        snapshot = pickle.dumps(state)
        for event in events:
            if isinstance(event, TimerFired) and not isinstance(event.key[1], tuple) and role is Role.LEADER:
                continue  # only the leader sets its timers, and their keys are pairs
            node = pickle.loads(snapshot)
            node.handle(event, now + 0.001)
            check_node(node)


@pytest.mark.parametrize("name", ["target", "drafter1"])
def test_result_without_a_job_is_a_local_error(name):
    role = Role.VERIFIER if name == "target" else Role.DRAFTER
    state = next(machine for owner, machine, _ in collect_states() if owner == name)
    with pytest.raises(LocalError, match="in flight"):
        clone(state).handle(Computed((role, 10_000), None, "late"), 1.0)


@pytest.mark.parametrize("name", ["target", "drafter1"])
def test_a_failed_job_ends_only_the_sessions_in_it(name):
    role, attribute = (Role.VERIFIER, "job") if name == "target" else (Role.DRAFTER, "job")
    tried = 0
    for owner, state, now in collect_states():
        job = getattr(state.roles.get(role), attribute, None) if owner == name else None
        if job is None:
            continue
        number = job[0] if isinstance(job, tuple) else job.number
        node = clone(state)
        effects = node.handle(Computed((role, number), None, "out of memory"), now)
        refused = [effect.error for effect in effects if isinstance(effect, Refuse)]
        assert all(error.code is ErrorCode.COMPUTE_FAILED and "out of memory" in error.text for error in refused)
        assert not node.roles[role].sessions or not refused  # type: ignore[attr-defined]
        check_node(node)
        tried += 1
    assert tried > 1

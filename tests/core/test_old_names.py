"""Backward compatibility: attributes and functions from earlier releases still work on leaders and verifiers.

These tests use the legacy names on purpose.
"""

from __future__ import annotations

from importlib import import_module

import pytest

from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.effects import Effect, Send
from dsdproto.policy._draft_speedup import Pace
from dsdproto.policy.routing import ShortestQueue
from dsdproto.policy.shared_prefixes import SharedPrefixes
from dsdproto.registry import Role
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.wire.messages import Attach, Detach, Release
from tests.support.simulated_cluster import Cluster, contract, offer

leader_seats = import_module("dsdproto.roles.leader_seats")
leader_workers = import_module("dsdproto.roles.leader_workers")


def test_maps_by_link_and_by_channel() -> None:
    """The legacy dicts are views of the leader's current state, keyed by link id or by (link, channel)."""
    cluster = Cluster()
    leader = cluster.target()
    assert leader is not None
    cluster.drafter("drafter", 0.9)
    cluster.open(contract(max_tokens=60), drafters=1)
    cluster.world.run(until=lambda: bool(leader.paces))
    (session,) = leader.sessions.values()
    (drafter_key,) = session.drafters
    assert session.verifier is not None
    assert leader.by_verifier == {session.verifier.key: session} and leader.by_drafter == {drafter_key: session}
    assert not leader.by_voter and not leader.by_follower
    assert leader.peers[drafter_key[0]].peer.node_id.startswith(b"drafter")
    # Only the in-process verifier has a cost model, a speedup estimate and a load report.
    assert list(leader.costs) == list(leader.paces) == list(leader.loads) == [LOCAL_LINK]
    # Only the drafter has a pause state, and it was last sent a positive flow-control credit.
    assert list(leader.worths) == [drafter_key[0]] and session.drafters[drafter_key].told[0] > 0
    assert drafter_key[0] not in leader.costs and leader.costs.get(drafter_key[0]) is None


def test_writes_to_old_attributes_take_effect() -> None:
    """A link's speedup estimate and the shared-prefix index can be modified through their legacy names."""
    leader = Cluster().target()
    assert leader is not None
    leader.paces[LOCAL_LINK] = pace = Pace(resting=True)
    assert leader.links[LOCAL_LINK].pace is pace
    del leader.paces[LOCAL_LINK]
    assert leader.links[LOCAL_LINK].pace is None
    with pytest.raises(KeyError):
        del leader.paces[LOCAL_LINK]
    leader.fronts = prefixes = SharedPrefixes()
    assert leader.shared_prefixes is prefixes


def test_verifier_keeps_its_old_attributes() -> None:
    verifier = Verifier(VerifierConfig(offer(Role.VERIFIER, "tm-1")))
    assert verifier.lobby is verifier.queue and verifier.herald is verifier.announcer
    assert verifier.memory.shelf is verifier.memory.cache and verifier.memory.fronts({}, ()) == set()


def test_functions_of_the_leader_take_a_list_for_effects() -> None:
    """The legacy functions that attach and release workers append to the caller's list, not to the leader's queue."""
    cluster = Cluster()
    leader = cluster.target()
    assert leader is not None
    cluster.drafter("drafter", 0.9)
    cluster.open(contract(max_tokens=60), drafters=0)
    cluster.world.run(until=lambda: bool(leader.sessions))
    (session,) = leader.sessions.values()
    session.max_drafters = 1
    effects: list[Effect] = []
    leader_workers.attach_drafters(leader, session, effects)
    (attach,) = effects
    assert isinstance(attach, Send) and isinstance(attach.message, Attach) and not leader.out
    leader_workers.let_go(leader=leader, session=session, effects=effects)
    assert [type(each.message) for each in effects if isinstance(each, Send)] == [Attach, Release, Detach]
    sessions, router = leader.sessions.values(), ShortestQueue()
    link, target = leader_seats.choose_verifier(session, leader.peers, sessions, router, leader.costs)
    assert link == LOCAL_LINK and target.model == "tm-1:v=512,s=7"


def test_old_functions_work_without_a_leader_argument() -> None:
    cluster = Cluster()
    leader = cluster.target()
    assert leader is not None
    cluster.open(contract(max_tokens=60), drafters=0)
    cluster.world.run(until=lambda: any(each.verifier and each.verifier.ready for each in leader.sessions.values()))
    (session,) = leader.sessions.values()
    assert session.verifier is not None and session.client is not None
    session.opened, effects = False, list[Effect]()
    leader_workers.open_up(session, effects)  # Confirms the session to its client again.
    assert [(each.link, each.channel) for each in effects if isinstance(each, Send)] == [session.client]

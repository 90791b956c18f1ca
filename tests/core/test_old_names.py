"""Released attributes of leaders and verifiers remain available under their old names."""

from __future__ import annotations

from importlib import import_module

import pytest

from dsdproto.effects import LOCAL_NEAR, Effect, Send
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
    cluster = Cluster()
    leader = cluster.target()
    assert leader is not None
    cluster.drafter("drafter", 0.9)
    cluster.open(contract(max_tokens=60), drafters=1)
    cluster.world.run(until=lambda: bool(leader.paces))
    (session,) = leader.sessions.values()
    (drafter,) = session.drafters
    assert session.verifier is not None
    assert leader.by_verifier == {session.verifier.key: session} and leader.by_drafter == {drafter: session}
    assert not leader.by_voter and not leader.by_follower
    assert leader.peers[drafter[0]].peer.node_id.startswith(b"drafter")
    assert list(leader.costs) == list(leader.paces) == list(leader.loads) == [LOCAL_NEAR]
    assert list(leader.worths) == [drafter[0]] and session.drafters[drafter].told[0] > 0
    assert drafter[0] not in leader.costs and leader.costs.get(drafter[0]) is None


def test_writes_to_old_attributes_take_effect() -> None:
    leader = Cluster().target()
    assert leader is not None
    leader.paces[LOCAL_NEAR] = pace = Pace(resting=True)
    assert leader.links[LOCAL_NEAR].pace is pace
    del leader.paces[LOCAL_NEAR]
    assert leader.links[LOCAL_NEAR].pace is None
    with pytest.raises(KeyError):
        del leader.paces[LOCAL_NEAR]
    leader.fronts = known = SharedPrefixes()
    assert leader.shared_prefixes is known


def test_verifier_keeps_its_old_attributes() -> None:
    verifier = Verifier(VerifierConfig(offer(Role.VERIFIER, "tm-1")))
    assert verifier.lobby is verifier.queue and verifier.herald is verifier.announcer
    assert verifier.memory.shelf is verifier.memory.cache and verifier.memory.fronts({}, ()) == set()


def test_functions_of_the_leader_take_a_list_for_effects() -> None:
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
    link, answers = leader_seats.choose_verifier(session, leader.peers, sessions, router, leader.costs)
    assert link == LOCAL_NEAR and answers.model == "tm-1:v=512,s=7"


def test_old_functions_work_without_a_leader_argument() -> None:
    cluster = Cluster()
    leader = cluster.target()
    assert leader is not None
    cluster.open(contract(max_tokens=60), drafters=0)
    cluster.world.run(until=lambda: any(each.verifier and each.verifier.ready for each in leader.sessions.values()))
    (session,) = leader.sessions.values()
    assert session.verifier is not None and session.client is not None
    session.opened, effects = False, list[Effect]()
    leader_workers.open_up(session, effects)
    assert [(each.link, each.channel) for each in effects if isinstance(each, Send)] == [session.client]

"""A verifier that serves several target models, and a leader that estimates each model's cost separately."""

from __future__ import annotations

from dataclasses import replace

from dsdproto._testing import contract, hello
from dsdproto._verifiers import MemberTag, Verifiers
from dsdproto.effects import Compute, Computed, Effect, LinkUp, Received, Refuse, Send
from dsdproto.effects import Show as AnnounceModels
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.wire.messages import Assign, Capacity, ModelOffer

CONTRACT = contract((1, 2, 3), 8, (512, bytes(32)))
ONE = ModelOffer(
    role=int(Role.VERIFIER),
    name="one",
    vocabulary_size=CONTRACT.vocabulary_size,
    vocabulary_digest=CONTRACT.vocabulary_digest,
    max_context=4096,
)
TWO = replace(ONE, name="two")
LINK = LinkUp(1, hello("leader", [Role.LEADER]), frozenset(map(int, Feature)), False)


def two_targets() -> tuple[Verifiers, list[Effect]]:
    role = Verifiers({LINK.link: LINK})
    return role, [effect for each in (ONE, TWO) for effect in role.add(Verifier(VerifierConfig(each)), (each,), 0.0)[1]]


def assign(role: Verifiers, channel: int, model: str) -> list[Effect]:
    message = Assign(session=bytes([channel]) * 16, contract=replace(CONTRACT, model=model), committed=())
    return role.handle(Received(LINK.link, channel, message), 0.0)


def capacity_reports(effects: list[Effect]) -> list[Capacity]:
    return [each.message for each in effects if isinstance(each, Send) and isinstance(each.message, Capacity)]


def test_a_session_goes_to_the_target_that_it_names() -> None:
    role, effects = two_targets()
    assert [each.models for each in effects if isinstance(each, AnnounceModels)] == [(ONE,), (ONE, TWO)]
    (job,) = (each for each in assign(role, 1, "two") if isinstance(each, Compute))
    assert isinstance(job.work, MemberTag) and job.work.member == job.job.member == 2  # Routed to the second model.
    assign(role, 3, "")  # Without a name, the first model is used. Sessions are keyed by (link, channel).
    assert [list(each.sessions) for each in role.members.values()] == [[(1, 3)], [(1, 1)]]
    (refusal,) = (each for each in assign(role, 5, "three") if isinstance(each, Refuse))
    assert refusal.error.code == ErrorCode.MODEL_UNAVAILABLE


def test_load_and_drain_are_reported_once_for_all_targets() -> None:
    role, effects = two_targets()
    assert len(capacity_reports(effects)) == 1
    assert [each.leaving_ms for each in capacity_reports(role.leave(5.0, 0.0))] == [5000]
    assert any(isinstance(each, Refuse) for each in assign(role, 1, "two"))


def test_unloaded_target_ends_sessions_and_gets_no_events() -> None:
    role, _ = two_targets()
    (job,) = (each for each in assign(role, 1, "two") if isinstance(each, Compute))
    announcement, refusal = role.remove(2)
    assert announcement == AnnounceModels((ONE,)) and isinstance(refusal, Refuse) and refusal.channel == 1
    assert role.handle(Computed(job.job, error="late"), 1.0) == []
    role.remove(1)
    assert [type(each) for each in assign(role, 3, "one")] == [Refuse]


def test_leader_keeps_one_cost_estimate_per_target() -> None:
    peer = Peer(replace(LINK, peer=hello("verifier", [Role.VERIFIER], [ONE, TWO])))
    one, two = peer.cost_of("one"), peer.cost_of("two")
    assert one is not two and peer.cost is two
    assert peer.cost_of("one") is one and peer.cost_of("two") is two

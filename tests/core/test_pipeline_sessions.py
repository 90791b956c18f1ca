"""Simulated sessions on a target that is split across machines (SPEC.md, 14.7 to 14.9).

The head holds the first layers, and stages hold the other ranges ("parts"). A "place" is a KV cache slot.
"""

from __future__ import annotations

import pytest

from dsdplab.simulator.world import ALL_FEATURES
from dsdproto.registry import CommitProfile, Feature, Role
from dsdproto.roles._pipeline_stages import Group
from dsdproto.roles.client import Failed
from dsdproto.roles.head import Head
from dsdproto.roles.leader import LeaderConfig
from dsdproto.roles.work import SeatWork
from tests.support.simulated_cluster import Cluster, contract

CUTS = {2: [(4, 16)], 3: [(4, 9), (9, 16)], 4: [(4, 8), (8, 12), (12, 16)]}
"""The stages' layer ranges, by number of machines. The head has layers 0 to 3."""


def parted(machines: int, **options) -> tuple[Cluster, Head]:
    town = Cluster()
    head = town.head(**options)
    for number, layers in enumerate(CUTS[machines]):
        town.stage(f"stage{number}", *layers)
    town.world.run(lambda: head.group.ready)
    return town, head


@pytest.mark.usual("2-3", "0-2", "0-4")
@pytest.mark.parametrize("machines", CUTS)
@pytest.mark.parametrize("drafters", [0, 2])
def test_the_text_is_that_of_the_whole_target(machines: int, drafters: int) -> None:
    """Chains and trees, greedy and sampled, with several sessions per batch, two of which share a prefix."""
    town, head = parted(machines)
    for number in range(drafters):
        town.drafter(f"drafter{number}", 0.7, number=number + 1)
    terms = [contract(), contract(temperature=0.8, seed=4), contract((3, 1, 4, 2), max_tokens=30), contract((9,) * 80)]
    sessions = [town.open(each) for each in terms]
    town.finish(*sessions)
    for session, each in zip(sessions, terms):
        town.check(session, each)
    assert head.group.losses == 0 and not head.group.missing
    assert head.counters.forwards > 0
    sent = [message for _, name, kind, message in town.world.log if kind == "Rows"]
    assert len(sent) >= (machines - 1) * head.counters.forwards


def test_places_are_used_again() -> None:
    """A head with little memory evicts sessions, and reuses their slots on the stages."""
    town, _ = parted(3, slots=60)
    for _ in range(3):
        terms = [contract((number, 5, 9), max_tokens=25, seed=number) for number in range(4)]
        for each in terms:
            session = town.open(each)
            town.finish(session)
            town.check(session, each)
    assert max(slot for _, _, kind, message in town.world.log if kind == "Rows" for slot in message.slots) < 60


def test_rows_go_in_messages_that_fit() -> None:
    """Rows that exceed one message are split into chunks, which are sent without waiting for replies."""
    town, _ = parted(3, payload=256)
    terms = contract(tuple(range(100)), max_tokens=3)
    session = town.open(terms)
    town.finish(session)
    town.check(session, terms)
    kinds = [(kind, len(message.slots) if kind == "Rows" else 0) for _, name, kind, message in town.world.log]
    rows = [count for kind, count in kinds if kind == "Rows"]
    assert max(rows) == 16 and sum(rows) >= 2 * 100
    first = [kind for kind, _ in kinds if kind in ("Rows", "Passed")][:4]
    assert first == ["Rows"] * 4, "four may be on their way"


def test_a_long_prompt_is_read_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    """The last layer's output is not needed in the middle of a prompt, so the head does not wait for it."""
    took = []
    for quick in (True, False):
        if not quick:
            monkeypatch.setattr(Group, "_go_ahead", lambda self: None)
        town, _ = parted(2)
        terms = contract(tuple(range(400)), max_tokens=2)
        begin = town.world.now
        session = town.open(terms)
        town.finish(session)
        town.check(session, terms)
        took.append(town.world.now - begin)
    assert took[0] < 0.8 * took[1]


# ---------------------------------------------------------------- stage failures


def let_happen(town: Cluster, count: int) -> None:
    """Run until ``count`` messages have been sent on the layers plane."""
    kinds = ("Seat", "Seated", "Rows", "Passed")
    town.world.run(lambda: sum(kind in kinds for _, _, kind, _ in town.world.log) >= count)


@pytest.mark.usual("0", "5", "10", "15", "20", "25")
@pytest.mark.parametrize("after", range(26))
def test_a_spare_takes_the_place_of_a_stage_that_dies(after: int) -> None:
    """Whenever it dies, no token is lost, repeated or changed."""
    town, head = parted(3)
    town.drafter("drafter", 0.8)
    town.stage("spare", 2, 16)
    terms = [contract(max_tokens=12), contract((3, 1, 7), max_tokens=12, temperature=0.9)]
    sessions = [town.open(each) for each in terms]
    let_happen(town, 4 + after)
    town.world.crash("stage0" if after % 2 else "stage1")
    town.finish(*sessions)
    for session, each in zip(sessions, terms):
        town.check(session, each)
    assert not head.group.missing


@pytest.mark.parametrize("after", range(4))
def test_a_stage_dies_while_the_group_forms(after: int) -> None:
    """Crash before SEAT arrives, before SEATED is sent, etc. The target is offered once all layers are covered."""
    town = Cluster()
    head = town.head()
    for name, first, last in (("stage0", 4, 9), ("stage1", 9, 16), ("spare", 4, 12)):
        town.stage(name, first, last)
    let_happen(town, after)
    town.world.crash("stage0")
    town.world.run(lambda: head.group.ready)
    assert town.world.now < 1.0
    session = town.open(contract())
    town.finish(session)
    town.check(session, contract())


@pytest.mark.parametrize("after", [12, 13, 14, 15, 16, 30])
def test_returning_stage_resumes(after: int) -> None:
    """The restarted stage has lost its state, so its rows are replayed."""
    town, head = parted(3)
    terms = contract(max_tokens=20, temperature=0.7)
    session = town.open(terms)
    let_happen(town, after)
    town.world.crash("stage1")
    town.world.at(town.world.now + 4.0, town.stage, "stage1", *CUTS[3][1])
    leader = town.world.nodes["target"].machine.roles[Role.LEADER]
    for waits in (True, False):
        town.world.run(lambda: head.group.waits == waits)  # noqa: B023
        (running,) = leader.sessions.values()
        assert bool(running.verifier.place) == waits, "its leader knows, and could take it elsewhere"
    town.finish(session)
    town.check(session, terms)
    assert head.group.losses == 1 and town.world.now > 4.0
    assert any(kind == "Rows" and message.quiet for _, _, kind, message in town.world.log)


def test_two_small_machines_take_the_place_of_one() -> None:
    town, head = parted(2)
    terms = contract(max_tokens=20)
    session = town.open(terms)
    let_happen(town, 14)
    town.stage("left", 4, 11)
    town.stage("right", 8, 16)
    town.world.crash("stage0")
    town.finish(session)
    town.check(session, terms)
    assert [(seat.first, seat.last) for seat in head.group.parts[0].seats] in ([(4, 8), (8, 16)], [(4, 11), (11, 16)])


@pytest.mark.parametrize("after", range(0, 12, 2))
def test_one_of_two_that_compute_a_part_is_lost(after: int) -> None:
    """The surviving stage's stale results for the resent rows must be ignored."""
    town, head = parted(2, payload=128)
    terms = contract(tuple(range(60)), max_tokens=8)
    session = town.open(terms)
    let_happen(town, 14)
    town.stage("left", 4, 10)
    town.stage("right", 10, 16)
    town.world.crash("stage0")
    town.world.run(lambda: head.group.ready)
    town.stage("third", 8, 16)
    let_happen(town, 30 + after)
    town.world.crash("right")
    town.finish(session)
    town.check(session, terms)
    assert head.group.losses == 2


def test_missing_layers() -> None:
    """The session fails within the documented timeout, with an error that names the missing layers.

    Later sessions fail immediately until a node holds those layers again.
    """
    town, head = parted(3)
    session = town.open(contract())
    let_happen(town, 20)
    lost = town.world.now
    town.world.crash("stage1")
    town.finish(session)
    end = town.ends[session]
    assert isinstance(end, Failed) and "layers 9 to 15 ran on" in end.text and "no other machine holds them" in end.text
    assert lost + 10 <= town.world.now <= lost + 10 + LeaderConfig().verifier_patience + 1
    later = town.open(contract())
    town.finish(later)
    assert isinstance(town.ends[later], Failed) and "layers 9 to 15" in town.ends[later].text
    town.stage("stage1", *CUTS[3][1])
    town.world.run(lambda: head.group.ready)
    again = town.open(contract())
    town.finish(again)
    town.check(again, contract())


def test_a_session_waits_for_a_late_replacement_that_is_still_allocating_memory() -> None:
    """LY-7: the head accepts sessions once all layers are assigned, which is before the stage sends SEATED."""
    town, head = parted(2)
    town.world.crash("stage0")
    town.world.run(lambda: head.group.given_up)
    town.stage("late", 4, 16)
    late = town.world.nodes["late"]
    compute, seconds = late.run[Role.STAGE]
    late.run[Role.STAGE] = compute, lambda work: 3.0 if isinstance(work, SeatWork) else seconds(work)
    town.world.run(lambda: bool(head.group.seats))
    session = town.open(contract())
    town.world.run(lambda: bool(head.group.asked) or session in town.ends)
    assert session not in town.ends and not head.group.ready
    town.finish(session)
    town.check(session, contract())


@pytest.mark.parametrize("commit", CommitProfile)
@pytest.mark.parametrize("after", [10, 14, 15, 16, 17])
def test_unsplit_verifier_takes_over(commit: CommitProfile, after: int) -> None:
    """It has the same numeric profile, so it can take over without waiting for the stage to time out."""
    town = Cluster()
    votes = commit is CommitProfile.QUORUM
    head = town.head(votes=votes)
    for number, layers in enumerate(CUTS[3]):
        town.stage(f"stage{number}", *layers)
    town.world.run(lambda: head.group.ready)
    for name in ("whole", "third"):
        town.target(name, votes=votes, max_sessions=4)
        town.world.connect("target", name, town.delay)
    town.world.connect("whole", "third", town.delay)
    terms = contract(max_tokens=30, commit=commit)
    session = town.open(terms)
    let_happen(town, after)
    lost = town.world.now
    town.world.crash("stage0")
    town.finish(session)
    town.check(session, terms)
    assert town.world.now < lost + 3.0


def test_silent_stage_is_replaced_by_a_spare() -> None:
    """The stage stays connected but stops replying. Without a spare, the head keeps waiting for it."""
    for spare in (False, True):
        town, head = parted(3)
        terms = contract(max_tokens=20)
        session = town.open(terms)
        let_happen(town, 20)
        silent = town.world.now
        town.world.nodes["stage1"].paused = True
        if spare:
            town.stage("spare", 9, 16)
        else:
            town.world.at(silent + 7.0, town.world.nodes["stage1"].resume)
        town.finish(session)
        town.check(session, terms)
        assert head.group.losses == spare
        assert town.world.now < silent + 3.0 if spare else town.world.now > silent + 7.0


def test_stage_reservation_times_out() -> None:
    town = Cluster()
    head = town.head()
    town.stage("stuck", 4, 16)
    stuck = town.world.nodes["stuck"]
    stuck.run[Role.STAGE] = stuck.run[Role.STAGE][0], lambda work: 1e6
    town.world.at(5.0, town.stage, "good", 4, 16)
    town.world.run(lambda: head.group.ready)
    assert 10.0 <= town.world.now < 12.0
    session = town.open(contract())
    town.finish(session)
    town.check(session, contract())


def test_slow_links_do_not_time_out_stages() -> None:
    town = Cluster(delay=0.4)
    head = town.head()
    for number, layers in enumerate(CUTS[4]):
        town.stage(f"stage{number}", *layers)
        town.stage(f"spare{number}", *layers)
    town.world.run(lambda: head.group.ready)
    terms = contract(max_tokens=10)
    session = town.open(terms)
    town.finish(session)
    town.check(session, terms)
    assert head.group.losses == 0


@pytest.mark.parametrize("knows", [True, False])
def test_leaders_elsewhere_learn_of_a_target_that_is_whole_later(knows: bool) -> None:
    """The head sends OFFERS. A leader without that feature is disconnected, and sees the target in the next HELLO."""
    town = Cluster()
    head = town.head(leads=False)
    town.leader_node()
    link = town.world.connect("target", "leader", town.delay, ALL_FEATURES - (set() if knows else {Feature.LAYERS}))
    town.stage("stage", 4, 16)
    town.world.run(lambda: head.group.ready)
    town.world.run(lambda: town.world.now > 0.1)
    assert link.up == knows
    if not knows:
        town.world.connect("target", "leader", town.delay)
    session = town.open(contract(), leader="leader")
    town.finish(session)
    town.check(session, contract())


def test_a_stage_has_one_head() -> None:
    """The second head finds another machine, or waits until the first one is gone."""
    town, _ = parted(2)
    second = town.head("second")
    town.world.connect("stage0", "second", town.delay)
    town.world.run(lambda: town.world.now > 12.0)
    assert "another verifier is using these layers" in second.group.missing and not second.group.ready
    assert not town.world.nodes["second"].machine.hello.models, "it offers nothing yet"
    town.world.crash("target")
    town.world.run(lambda: second.group.ready)
    session = town.open(contract(), leader="second")
    town.finish(session)
    town.check(session, contract())


def test_a_head_with_stages_of_another_model_offers_nothing() -> None:
    """The head does not use layers whose digests differ from those it expects."""
    town = Cluster()
    head = town.head()
    stage = town.stage("other", 2, 16, digest=b"other weights" + bytes(19))
    assert head.group.missing == f"no connected machine has layers 4 to 15 of {head.config.offer.name!r}"
    session = town.open(contract())
    town.finish(session)
    assert isinstance(town.ends[session], Failed) and stage.tenant is None


def test_a_stage_with_another_engine_is_named() -> None:
    """Activations of different engines are incompatible, and the error explains why the stage cannot be used."""
    town = Cluster()
    head = town.head()
    town.stage("other", 4, 16, text="another engine")
    assert "layers 4 to 15" in head.group.missing and "uses a different one" in head.group.missing
    town.stage("same", 4, 16)
    town.world.run(lambda: head.group.ready)
    assert not head.group.missing

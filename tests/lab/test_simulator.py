"""The fault simulator's components: disks, clocks, network paths, connections and sequence charts."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from dsdplab.simulator.chart import chart
from dsdplab.simulator.cluster import _hello
from dsdplab.simulator.disk import Disk
from dsdplab.simulator.examples import EXAMPLES, example_chart, page
from dsdplab.simulator.host import Clock, SimNode
from dsdplab.simulator.network import Conditions, FaultyWorld
from dsdplab.simulator.scenario import MEMBERS, FaultKind, draw
from dsdplab.simulator.tables import LONGEST, TableDrafter, TableVerifier, alone
from dsdpmodels.tm1 import tm1_draft, tm1_target
from dsdproto.effects import Deliver, LinkDown, LinkUp, Persist, Received, Send, SetTimer
from dsdproto.errors import LocalError
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles.work import DraftWork, ExpandItem, ScoreItem, VerifyWork
from dsdproto.testmodel import TestModel
from dsdproto.wire.messages import Commit, Release, Sampling
from reference_nodes.runtime.executors import DraftExecutor, VerifyExecutor
from tests.support.simulated_cluster import contract
from tests.support.simulated_cluster import target_only as alone_elsewhere

DELAY = 0.01


@dataclass
class Recorder:
    """A role state machine that records its events and returns scripted effects."""

    seen: list[Any] = field(default_factory=list)
    links: dict[bytes, int] = field(default_factory=dict)
    answers: dict[type, list[Any]] = field(default_factory=dict)

    def handle(self, event: Any, now: float) -> list[Any]:
        if isinstance(event, LinkUp) and event.link < 0:
            return []
        if isinstance(event, LinkUp):
            self.links[event.peer.node_id.rstrip(b"\0")] = event.link
        self.seen.append((round(now, 6), event))
        return self.answers.get(type(event), [])

    def got(self, kind: type) -> list[Any]:
        return [event for _, event in self.seen if isinstance(event, kind)]


@pytest.fixture
def world() -> FaultyWorld:
    return FaultyWorld(random.Random(1), Conditions(heartbeat=1.0, redial=0.25, redial_longest=0.5))


def add_node(world: FaultyWorld, name: str, **options: Any) -> Recorder:
    recorder = Recorder()
    machine = NodeMachine(_hello(name, (Role.VOTER, Role.LEADER), (), 0), {Role.VOTER: recorder})
    world.add(SimNode(name, machine, **options))
    return recorder


def connected_pair(world: FaultyWorld, jitter: float = 0.0) -> tuple[Recorder, Recorder]:
    a, b = add_node(world, "a"), add_node(world, "b")
    world.join("b", "a", DELAY, jitter)
    return a, b


def send_commit(world: FaultyWorld, sender: str, recorder: Recorder, receiver: bytes, height: int) -> None:
    """Send a message on a channel that is open at both ends."""
    node = world.nodes[sender]
    link = recorder.links[receiver]
    for each in world.nodes.values():
        for number in each.machine.links:
            each.machine.owners[(number, 1)] = Role.VOTER
    world.send(node, link, 1, Commit(view=0, height=height, position=9, digest=bytes(32)))


def run_until(world: FaultyWorld, time: float) -> None:
    while world._heap and world._heap[0][0] <= time:
        world.step()
    world.now = time


def received_heights(recorder: Recorder) -> list[int]:
    return [event.message.height for event in recorder.got(Received)]


# ---------------------------------------------------------------- network paths and connections


def test_jitter_does_not_reorder_within_a_connection(world: FaultyWorld) -> None:
    a, b = connected_pair(world, jitter=0.5)
    for height in range(1, 21):
        send_commit(world, "b", b, b"a", height)
    run_until(world, 2.0)
    assert received_heights(a) == list(range(1, 21))


def test_blocked_path_delays_messages_and_keeps_order(world: FaultyWorld) -> None:
    a, b = connected_pair(world)
    world.block("b", "a")
    send_commit(world, "b", b, b"a", 1)
    send_commit(world, "b", b, b"a", 2)
    run_until(world, 0.5)
    assert received_heights(a) == []
    world.unblock("b", "a")
    send_commit(world, "b", b, b"a", 3)
    run_until(world, 0.6)
    assert received_heights(a) == [1, 2, 3]
    assert not a.got(LinkDown)


def test_receiver_times_out_first_and_notifies_the_sender(world: FaultyWorld) -> None:
    a, b = connected_pair(world)
    world.block("b", "a")
    run_until(world, 0.99)
    assert not a.got(LinkDown) and not b.got(LinkDown)
    run_until(world, 1.0 + DELAY / 2)
    assert a.got(LinkDown)[0].reason == "nothing received" and not b.got(LinkDown)
    run_until(world, 1.0 + DELAY)
    assert b.got(LinkDown)
    # The dialer keeps retrying, and connects once the path is restored.
    run_until(world, 5.0)
    assert len(a.got(LinkUp)) == 1
    world.unblock("b", "a")
    run_until(world, 6.0)
    assert len(a.got(LinkUp)) == len(b.got(LinkUp)) == 2


def test_messages_of_a_broken_connection_do_not_arrive_in_the_next_one(world: FaultyWorld) -> None:
    a, b = connected_pair(world)
    send_commit(world, "b", b, b"a", 1)
    world.reset(world.links[0], "cut")
    run_until(world, 2.0)
    assert received_heights(a) == [] and len(a.got(LinkUp)) == 2


def test_a_storm_loses_repeats_and_reorders_only_the_commit_plane(world: FaultyWorld) -> None:
    world.conditions = Conditions(loss=0.3, duplicate=0.3, reorder=0.5, late=0.1)
    a, b = connected_pair(world)
    world.storm = True
    for height in range(1, 201):
        send_commit(world, "b", b, b"a", height)
        world.send(world.nodes["b"], b.links[b"a"], 1, Release())
    run_until(world, 2.0)
    arrived = [what for _, kind, _, _, what in world.trace if kind == "recv"]
    commits = [message.height for message in arrived if isinstance(message, Commit)]
    assert len(set(commits)) < 180, "some are lost"
    assert len(commits) > len(set(commits)), "some are repeated"
    assert commits != sorted(commits), "some are late"
    assert sum(entry[1] == "lost" for entry in world.trace) == 200 - len(set(commits))
    assert sum(isinstance(message, Release) for message in arrived) == 200
    assert world.links[0].tainted
    world.calm()
    assert a.got(LinkDown) and b.got(LinkDown)


# ---------------------------------------------------------------- nodes


def test_paused_node_gets_queued_events_on_resume(world: FaultyWorld) -> None:
    a, b = connected_pair(world)
    world.nodes["a"].perform([SetTimer((Role.VOTER, "late"), 0.1)])
    world.pause("a")
    send_commit(world, "b", b, b"a", 1)
    run_until(world, 0.5)
    assert received_heights(a) == []
    world.resume("a")
    assert received_heights(a) == [1]
    assert [type(event).__name__ for _, event in a.seen][-2:] == ["Received", "TimerFired"]
    assert not b.got(LinkDown), "0.5 s are less than a heartbeat"


def test_a_long_pause_costs_the_connection(world: FaultyWorld) -> None:
    a, b = connected_pair(world)
    world.pause("a")
    run_until(world, 1.5)
    assert b.got(LinkDown) and not a.got(LinkDown)
    world.resume("a")
    run_until(world, 3.0)
    assert a.got(LinkDown) and len(a.got(LinkUp)) == 2


@pytest.mark.parametrize(("silent", "notice"), [(False, DELAY), (True, 1.0)])
def test_peers_of_a_dead_node(world: FaultyWorld, silent: bool, notice: float) -> None:
    _, b = connected_pair(world)
    world.kill("a", 0, silent)
    run_until(world, notice - 0.001)
    assert not b.got(LinkDown)
    run_until(world, notice + 0.001)
    assert b.got(LinkDown)


def test_restarted_node_has_fresh_state(world: FaultyWorld) -> None:
    _, b = connected_pair(world)
    world.nodes["a"].perform([SetTimer((Role.VOTER, "old"), 0.5)])
    world.kill("a", 0, silent=False)
    again = Recorder()
    world.restart("a", NodeMachine(_hello("a", (Role.VOTER,), (), 1), {Role.VOTER: again}))
    run_until(world, 2.0)
    assert [type(event) for _, event in again.seen] == [LinkUp], "timers do not survive a restart"
    assert b.got(LinkUp)[-1].peer.instance == (1).to_bytes(8, "big")


def test_records_become_durable_in_order_and_a_crash_loses_the_last_ones(world: FaultyWorld) -> None:
    disk = Disk(lambda: 0.1)
    a = add_node(world, "a", disk=disk)
    node = world.nodes["a"]

    def persist(*names: str) -> None:
        node.perform([Persist((Role.VOTER, name), (Deliver(name),)) for name in names])

    persist("one")
    persist("two", "three")
    assert node.stored == [] and node.delivered == []
    run_until(world, 0.1)
    assert [name for _, name in node.stored] == node.delivered == ["one"]
    run_until(world, 0.2)
    assert node.delivered == ["one", "two", "three"], "two records with one sync"
    persist("four")
    persist("five", "six")
    world.kill("a", 2, silent=False)
    assert [name for _, name in node.stored] == ["one", "two", "three", "four", "five"]
    run_until(world, 1.0)
    assert node.delivered == ["one", "two", "three"], "effects that await a write are lost in a crash"
    assert a.got(Received) == []


def test_clocks_run_at_their_own_rate(world: FaultyWorld) -> None:
    a = add_node(world, "a", clock=Clock(offset=100.0, rate=2.0))
    world.nodes["a"].perform([SetTimer((Role.VOTER, "t"), 103.0)])
    run_until(world, 5.0)
    assert [now for now, _ in a.seen] == [103.0]
    clock = Clock(7.0, 0.5)
    assert clock.world(clock.local(3.25)) == pytest.approx(3.25)


def test_unhandled_effect_is_an_error(world: FaultyWorld) -> None:
    add_node(world, "a")
    with pytest.raises(LocalError, match="cannot perform str: unknown action type"):
        world.nodes["a"].perform(["not an effect"])  # type: ignore[list-item]
    world.nodes["a"].perform([Send(99, 1, Release())])  # a link that is gone: nothing happens


# ---------------------------------------------------------------- the memoized test model


def sampling(rng: random.Random) -> Sampling:
    return Sampling(method=0, temperature=rng.choice((0, 52429)), top_k=0, top_p=65536, seed=rng.randrange(100))


def tree(rng: random.Random, model: TestModel, prefix: tuple[int, ...], nodes: int) -> tuple[list[int], list[int]]:
    """Half of the nodes are the candidates that a model may choose."""
    tokens: list[int] = []
    parents: list[int] = []
    for node in range(nodes):
        parent = rng.randint(0, node)
        token = rng.choice((rng.randrange(model.vocabulary), 4 + rng.randrange(8)))
        if (token, parent) not in zip(tokens, parents):
            tokens.append(token)
            parents.append(parent)
        else:
            tokens.append((token + 1 + node * 31) % model.vocabulary)
            parents.append(node)
    return tokens, parents


@pytest.mark.parametrize("seed", range(5))
def test_table_lookups_match_the_real_executors(seed: int) -> None:
    rng = random.Random(seed)
    target = TestModel(vocabulary=16, seed=seed)
    drafter = TestModel(vocabulary=16, seed=seed, agreement_q16=40000, drafter=1)
    verify, table = VerifyExecutor(tm1_target(target.name[5:])), TableVerifier(target)
    expand, rows = DraftExecutor(tm1_draft(drafter.name[5:])), TableDrafter(drafter)
    for number in range(20):
        prefix = tuple(rng.randrange(16) for _ in range(rng.randint(1, 6)))
        tokens, parents = tree(rng, target, prefix, rng.randint(0, 6))
        sampling_params = sampling(rng)
        score = ScoreItem(number, prefix, tuple(tokens), tuple(parents), sampling_params, (), rng.randint(1, 4))
        assert table.run(VerifyWork((score,), None, ())).walks == verify.run(VerifyWork((score,), None, ())).walks
        nodes = tuple(sorted({rng.randint(0, len(tokens)) for _ in range(2)}))
        item = ExpandItem(number, prefix, tuple(tokens), tuple(parents), nodes, sampling_params, rng.randint(1, 3))
        assert rows.run(DraftWork((item,), ())).children == expand.run(DraftWork((item,), ())).children


def test_table_output_matches_target_only_decoding() -> None:
    session_contract = contract(max_tokens=25, temperature=0.8, seed=3)
    assert alone(session_contract, TestModel(vocabulary=512, seed=7)) == alone_elsewhere(session_contract)
    with pytest.raises(LocalError, match="only streams of up to"):
        alone(contract(max_tokens=LONGEST + 1), TestModel())


# ---------------------------------------------------------------- scenarios and charts


def test_seeds_cover_all_scenario_kinds() -> None:
    drawn = [draw(seed) for seed in range(400)]
    assert {scenario.members for scenario in drawn} == {1, 3, 5}
    assert {scenario.drafters for scenario in drawn} == {0, 1, 2}
    assert {fault.kind for scenario in drawn for fault in scenario.faults} == set(FaultKind)
    assert all(len(scenario.left_out) <= scenario.members // 2 for scenario in drawn)
    assert all(4 <= scenario.tokens <= 60 for scenario in drawn)
    assert any(not scenario.faults for scenario in drawn), "some seeds inject no fault"
    assert draw(7) == draw(7) != draw(8)


def test_a_chart(world: FaultyWorld) -> None:
    _, b = connected_pair(world)
    add_node(world, "c")
    world.trace.clear()
    send_commit(world, "b", b, b"a", 3)
    run_until(world, 0.25)
    world.pause("b")
    world.kill("a", 0, silent=True)
    world.note(world.nodes["c"], "restart", "")
    world._lost(world.links[0], 1, Release())
    assert chart(world.trace, MEMBERS[:3]) == (
        "      time  a       b       c\n"
        "    0.0100  |<------o       |       COMMIT view 0 height 3: to 9\n"
        "    0.2500  |       =       |       stopped\n"
        "    0.2500  X       :       |       power lost\n"
        "    0.2500          :       ^       starts again\n"
        "    0.2500  o------x:       |       RELEASE: lost\n"
    )
    lines = chart(world.trace, MEMBERS[:3], last=2).splitlines()
    assert lines[1] == "       ...  3 lines before" and len(lines) == 4
    assert "COMMIT" not in chart(world.trace, ("a", "c")), "an arrow needs both of its lanes"


@pytest.mark.parametrize("name", EXAMPLES)
def test_charts_match_their_descriptions(name: str) -> None:
    text = example_chart(name)
    assert text.rstrip().endswith("the stream is complete")
    assert ("killed" in text) == (name == "leader-crash")
    assert ("ENLIST view 1" in text) == (name != "normal")
    assert ("VIEW_STALE" in text) == (name == "partition")


def test_charts_page_is_up_to_date() -> None:
    """A failure means that the message flow changed. If that is intended, regenerate the page."""
    written = Path(__file__).resolve().parents[2] / "dsdplab" / "simulator" / "charts.md"
    assert written.read_text() == page(), "dsdp sim chart all > dsdplab/simulator/charts.md"

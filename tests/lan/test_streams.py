"""Under the `quorum` profile, the client gets every token once and unchanged despite node and network faults.

Each fault starts mid-stream, and lasts until its effect is observed and the stream has advanced. The stream then runs
to completion. Every token is compared with the target-only output on arrival. Most scenarios run on the most realistic
network available. ``-m slow`` adds the other scenarios and networks.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterator

import pytest

from tests.lan.cluster import CLIENT, DRAFTERS, NODES, Cluster, Stream, open_cluster
from tests.lan.lan import Delay, available_networks
from tests.support.samples import sampled

LEADER, FOLLOWER, OTHER = NODES
TOKENS_BEFORE_FAULT = 30
"""tokens before a fault"""
TOKENS_DURING_FAULT = 40
"""tokens during a fault, after its effect is observed"""
TOKENS = 160
PREFERRED_NETWORK = available_networks()[0]


def on_all_networks(test: Callable[..., None]) -> Callable[..., None]:
    """Run a test on every kind of network."""
    return pytest.mark.parametrize("kind", available_networks())(test)


def on_preferred_network(test: Callable[..., None]) -> Callable[..., None]:
    """Run a test on the preferred network, and as a slow test on the others."""
    marks = [
        pytest.param(kind, marks=() if kind == PREFERRED_NETWORK else pytest.mark.slow) for kind in available_networks()
    ]
    return pytest.mark.parametrize("kind", marks)(test)


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Cluster]]:
    """One lazily created cluster per kind of network, shared by all tests."""
    with contextlib.ExitStack() as stack:
        made: dict[str, Cluster] = {}

        def get(kind: str) -> Cluster:
            if kind not in made:
                made[kind] = stack.enter_context(open_cluster(kind, tmp_path_factory.mktemp(kind)))
            return made[kind]

        yield get


@pytest.fixture
def cluster(clusters: Callable[[str], Cluster], kind: str) -> Cluster:
    """A running, connected cluster, with the previous test's faults cleared."""
    found = clusters(kind)
    found.recover()
    return found


def begin(cluster: Cluster, tokens: int = TOKENS) -> Stream:
    """Open a stream at LEADER, and wait for its first tokens."""
    stream = cluster.open(LEADER, tokens=tokens)
    stream.until(TOKENS_BEFORE_FAULT)
    return stream


def finish(cluster: Cluster, stream: Stream) -> None:
    """Once the fault has ended, finish the stream and wait until all nodes are linked."""
    stream.finish()
    cluster.all_linked()


# ---------------------------------------------------------------- nodes


@pytest.mark.slow
@on_all_networks
def test_nothing_fails(cluster: Cluster) -> None:
    """A baseline that separates failures caused by an injected fault from those that always occur."""
    stream = begin(cluster)
    finish(cluster, stream)


@on_preferred_network
def test_the_leader_is_killed(cluster: Cluster) -> None:
    stream = begin(cluster)
    cluster.kill(LEADER)
    stream.until_event("Resumed")
    stream.more(TOKENS_DURING_FAULT)
    cluster.restart(LEADER)
    finish(cluster, stream)


@pytest.mark.slow
@on_preferred_network
def test_a_follower_is_killed(cluster: Cluster) -> None:
    stream = begin(cluster)
    cluster.kill(FOLLOWER)
    stream.more(TOKENS_DURING_FAULT)
    with cluster.slow():
        cluster.restart(FOLLOWER)
    finish(cluster, stream)


@pytest.mark.slow
@on_preferred_network
def test_the_leader_hangs(cluster: Cluster) -> None:
    stream = begin(cluster)
    cluster.processes[LEADER].stop()
    stream.until_event("Resumed")
    stream.more(TOKENS_DURING_FAULT)
    cluster.processes[LEADER].resume()
    finish(cluster, stream)


@pytest.mark.slow
@on_preferred_network
def test_a_follower_hangs(cluster: Cluster) -> None:
    stream = begin(cluster)
    with cluster.slow():
        cluster.processes[FOLLOWER].stop()
        cluster.until_disconnected(LEADER, FOLLOWER)
    stream.more(TOKENS_DURING_FAULT)
    cluster.processes[FOLLOWER].resume()
    finish(cluster, stream)


@pytest.mark.slow
@on_preferred_network
def test_both_followers_hang(cluster: Cluster) -> None:
    """The stream stalls without a majority, and resumes when one returns."""
    stream = begin(cluster)
    for machine in (FOLLOWER, OTHER):
        cluster.processes[machine].stop()
    stream.until_event("Interrupted")
    for machine in (FOLLOWER, OTHER):
        cluster.processes[machine].resume()
    stream.more(TOKENS_DURING_FAULT)
    finish(cluster, stream)


@pytest.mark.slow
@on_preferred_network
def test_rolling_restarts(cluster: Cluster) -> None:
    """Each node restarts gracefully. One of them was the leader, so leadership must change."""
    stream = begin(cluster, 2 * TOKENS)
    for machine in NODES:
        with cluster.slow():
            cluster.processes[machine].leave()
            cluster.restart(machine)
        stream.more(TOKENS_DURING_FAULT)
    stream.until_event("Resumed")
    finish(cluster, stream)


@pytest.mark.slow
@on_all_networks
def test_rolling_kills(cluster: Cluster) -> None:
    stream = begin(cluster, 5 * TOKENS)
    for machine in (*NODES, *NODES):
        with cluster.slow():
            cluster.kill(machine)
            cluster.restart(machine)
        stream.more(TOKENS_DURING_FAULT)
    finish(cluster, stream)


@pytest.mark.slow
@on_all_networks
def test_all_drafters_are_killed(cluster: Cluster) -> None:
    stream = begin(cluster)
    for machine in DRAFTERS:
        cluster.kill(machine)
    stream.more(TOKENS_DURING_FAULT)
    cluster.recover()
    finish(cluster, stream)


# ---------------------------------------------------------------- cables


@on_preferred_network
def test_the_leader_is_unplugged(cluster: Cluster) -> None:
    stream = begin(cluster)
    cluster.lan.unplug(LEADER)
    stream.until_event("Resumed")
    stream.more(TOKENS_DURING_FAULT)
    cluster.lan.plug(LEADER)
    finish(cluster, stream)


@pytest.mark.slow
@on_preferred_network
def test_a_follower_is_unplugged(cluster: Cluster) -> None:
    stream = begin(cluster)
    with cluster.slow():
        cluster.lan.unplug(FOLLOWER)
        cluster.until_disconnected(LEADER, FOLLOWER)
    stream.more(TOKENS_DURING_FAULT)
    cluster.lan.plug(FOLLOWER)
    finish(cluster, stream)


# ---------------------------------------------------------------- partitions


@pytest.mark.slow
@on_preferred_network
@pytest.mark.parametrize("source, target", [(LEADER, FOLLOWER), (FOLLOWER, LEADER)])
def test_one_way_between_leader_and_follower(cluster: Cluster, source: str, target: str) -> None:
    stream = begin(cluster)
    with cluster.slow():
        cluster.lan.cut(source, target)
        cluster.until_disconnected(target, source)
    stream.more(TOKENS_DURING_FAULT)
    cluster.lan.heal()
    finish(cluster, stream)


@on_preferred_network
def test_leader_and_follower_are_partitioned(cluster: Cluster) -> None:
    stream = begin(cluster)
    with cluster.slow():
        cluster.lan.partition(LEADER, FOLLOWER)
        cluster.until_disconnected(LEADER, FOLLOWER)
    stream.more(TOKENS_DURING_FAULT)
    cluster.lan.heal()
    finish(cluster, stream)


@pytest.mark.slow
@on_all_networks
def test_leader_is_partitioned_from_both_followers(cluster: Cluster) -> None:
    """The leader can still reach the client, but must not commit (clause Q-43)."""
    stream = begin(cluster)
    cluster.lan.partition(LEADER, FOLLOWER)
    cluster.lan.partition(LEADER, OTHER)
    stream.until_event("Resumed")
    stream.more(TOKENS_DURING_FAULT)
    cluster.lan.heal()
    finish(cluster, stream)


@pytest.mark.slow
@on_preferred_network
def test_nothing_gets_from_the_leader_to_the_client(cluster: Cluster) -> None:
    """Another voter serves the client."""
    stream = begin(cluster)
    with cluster.slow():
        cluster.lan.cut(LEADER, CLIENT)
        stream.until_event("Resumed")
    stream.more(TOKENS_DURING_FAULT)
    cluster.lan.heal()
    finish(cluster, stream)


# ---------------------------------------------------------------- bad networks


@pytest.mark.slow
@on_preferred_network
def test_one_packet_of_a_hundred_is_lost(cluster: Cluster) -> None:
    cluster.lan.lose(0.01)
    stream = begin(cluster)
    stream.finish()
    assert cluster.lan.lost()


@pytest.mark.slow
@on_all_networks
def test_one_packet_of_ten_is_lost(cluster: Cluster) -> None:
    cluster.lan.lose(0.1)
    stream = begin(cluster)
    stream.finish()
    assert cluster.lan.lost()


@pytest.mark.slow
@on_preferred_network
def test_a_delay_and_the_leader_is_killed(kind: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    """40 +- 10 ms in each direction between any two machines."""
    with open_cluster(kind, tmp_path_factory.mktemp("delay"), delay=Delay(0.04, 0.01)) as cluster:
        stream = begin(cluster)
        cluster.kill(LEADER)
        stream.until_event("Resumed")
        stream.more(TOKENS_DURING_FAULT)
        cluster.restart(LEADER)
        finish(cluster, stream)


# ---------------------------------------------------------------- one fault after another


def inject_fault(cluster: Cluster, rng: random.Random) -> str:
    """Inject a random fault that leaves a majority, and return its description."""
    machine, other = rng.sample(NODES, 2)
    end = rng.choice((other, CLIENT))
    match rng.choice(("kill", "stop", "unplug", "cut to", "cut from", "part")):
        case "kill":
            cluster.kill(machine)
            return f"{machine} is killed"
        case "stop":
            cluster.processes[machine].stop()
            return f"{machine} is stopped"
        case "unplug":
            cluster.lan.unplug(machine)
            return f"{machine} is unplugged"
        case "cut to":
            cluster.lan.cut(machine, end)
            return f"nothing from {machine} to {end}"
        case "cut from":
            cluster.lan.cut(end, machine)
            return f"nothing from {end} to {machine}"
    cluster.lan.partition(machine, end)
    return f"nothing between {machine} and {end}"


@pytest.mark.slow
@on_all_networks
@pytest.mark.parametrize("seed", sampled(range(3), 0))
def test_random_fault_sequence(cluster: Cluster, seed: int) -> None:
    """Ten faults, drawn by a seed, strike one stream; during the last, 3 % of all packets are lost as well."""
    rng = random.Random(seed)
    stream = begin(cluster, 8 * TOKENS)
    for number in range(10):
        if number == 9:
            cluster.lan.lose(0.03)
        # A slow stream lets nodes detect the fault. A fast one exercises them before they do.
        with cluster.slow() if rng.random() < 0.5 else contextlib.nullcontext():
            print(f"seed {seed}, after {len(stream.tokens)} tokens: {inject_fault(cluster, rng)}")
            stream.more(rng.randrange(10, TOKENS_DURING_FAULT // 2))
        cluster.recover()
    finish(cluster, stream)

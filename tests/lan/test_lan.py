"""Self-tests of the test networks: each fault has exactly its intended effect."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lan.lan import Delay, Lan, available_networks, open_lan
from tests.lan.processes import Process, Watch

MACHINES = ("a", "b", "c")


class Probes:
    """A probe on each machine."""

    def __init__(self, lan: Lan, logs: Path) -> None:
        self.lan = lan
        self.watch = Watch()
        self.probes = {machine: self._start(machine, logs) for machine in MACHINES}
        self._count = 0
        for machine, probe in self.probes.items():
            lan.listening(machine, probe.expect("ready")["port"])

    def _start(self, machine: str, logs: Path) -> Process:
        host, port = self.lan.listen(machine)
        peers = {other: self.lan.address(machine, other) for other in MACHINES if other != machine}
        document = {"host": host, "port": port, "peers": peers}
        return Process(self.lan, machine, "tests.lan.probe", document, self.watch, logs / f"{machine}.log")

    def send(self, source: str, target: str) -> str:
        """Send a unique word, and return it."""
        self._count += 1
        word = f"{source}{target}{self._count}"
        self.probes[source].send_command(to=target, text=word)
        return word

    def latency(self, target: str, word: str) -> float | None:
        """Seconds that the word took, or None if it has not come."""
        return next((line["seconds"] for line in self.probes[target].lines if line.get("text") == word), None)

    def arrives(self, source: str, target: str) -> float:
        """Seconds that a new word takes; fails if it does not come at all."""
        word = self.send(source, target)
        self.watch.until(lambda: self.latency(target, word) is not None, f"{word} gets from {source} to {target}")
        return self.latency(target, word)

    def assert_connected(self) -> None:
        """Assert that every machine reaches every other."""
        for source in MACHINES:
            for target in MACHINES:
                if source != target:
                    self.arrives(source, target)

    def close(self) -> None:
        for probe in self.probes.values():
            probe.close()


@pytest.fixture(scope="module", params=available_networks())
def shared(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Probes]:
    with open_lan(request.param, MACHINES) as lan:
        started = Probes(lan, tmp_path_factory.mktemp("probes"))
        yield started
        started.close()


@pytest.fixture
def probes(shared: Probes) -> Iterator[Probes]:
    shared.assert_connected()
    yield shared
    shared.lan.heal()


def test_a_cut_is_one_way_and_for_one_pair(probes: Probes) -> None:
    probes.lan.cut("a", "b")
    word = probes.send("a", "b")
    # Later messages on other paths arrive, so the word was blocked and not merely slow.
    for source, target in (("b", "c"), ("c", "b"), ("a", "c"), ("c", "a")):
        probes.arrives(source, target)
    if probes.lan.kind == "loopback":
        probes.arrives("b", "a")  # in a namespace it arrives as well, but TCP may want an answer first
    assert probes.latency("b", word) is None
    probes.lan.heal()
    probes.watch.until(lambda: probes.latency("b", word), "the word arrives after the heal")


def test_a_partition_of_two_leaves_the_third(probes: Probes) -> None:
    probes.lan.partition("a", "b")
    words = [probes.send("a", "b"), probes.send("b", "a")]
    for source, target in (("b", "c"), ("c", "b"), ("a", "c"), ("c", "a")):
        probes.arrives(source, target)
    assert [probes.latency("b", words[0]), probes.latency("a", words[1])] == [None, None]
    probes.lan.heal()
    probes.watch.until(
        lambda: probes.latency("b", words[0]) and probes.latency("a", words[1]), "both arrive after the heal"
    )


def test_an_unplugged_machine_is_alone(probes: Probes) -> None:
    probes.lan.unplug("c")
    words = [("a", probes.send("c", "a")), ("c", probes.send("b", "c"))]
    probes.arrives("a", "b")
    probes.arrives("b", "a")
    assert not any(probes.latency(target, word) for target, word in words)
    probes.lan.plug("c")
    probes.watch.until(
        lambda: all(probes.latency(target, word) for target, word in words), "all arrives once plugged in"
    )


def test_lost_packets_are_retransmitted(probes: Probes) -> None:
    probes.lan.lose(0.2)
    while probes.lan.lost() < 3:
        probes.arrives("a", "b")
    probes.assert_connected()


@pytest.mark.slow
@pytest.mark.parametrize("kind", available_networks())
def test_a_delay_holds_in_each_direction(kind: str, tmp_path: Path) -> None:
    with open_lan(kind, MACHINES, delay=Delay(0.04, 0.01)) as lan:
        started = Probes(lan, tmp_path)
        try:
            started.assert_connected()
            assert min(started.arrives(*pair) for pair in (("a", "b"), ("b", "a")) for _ in range(5)) >= 0.03
            lan.cut("a", "c")
            word = started.send("a", "c")
            started.arrives("a", "b")
            started.arrives("b", "c")
            assert started.latency("c", word) is None
        finally:
            started.close()

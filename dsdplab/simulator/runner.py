"""One run: phase 1, in which everything may go wrong; phase 2, in which a majority is well and the stream must end."""

from __future__ import annotations

import random
import traceback
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any

from dsdplab.simulator._instrumented import WatchedLeader, WatchedVerifier
from dsdplab.simulator.checks import Checker
from dsdplab.simulator.cluster import Makers, SimCluster, contract_of, model_of
from dsdplab.simulator.driver import ClientDriver, ask
from dsdplab.simulator.host import SimNode
from dsdplab.simulator.nemesis import Nemesis
from dsdplab.simulator.network import FaultyWorld
from dsdplab.simulator.scenario import Numerics, Scenario
from dsdplab.simulator.tables import alone
from dsdplab.simulator.violation import Violation
from dsdproto.registry import Role
from dsdproto.roles.head import Head
from dsdproto.roles.leader import Leader
from dsdproto.roles.verifier import Verifier

MAX_EVENTS = 200_000


@dataclass(slots=True)
class Outcome:
    """What a run came to."""

    scenario: Scenario
    violation: Violation | None
    trace: list[tuple[float, str, str, str, Any]] = field(repr=False)
    events: int
    seconds: float
    """virtual"""
    healed: float
    """seconds from the end of phase 1 to the end of the stream; 0 if it ended before"""
    interruptions: int
    sessions: int
    views: int
    """highest view in which a block was accepted"""
    overwritten: int
    """blocks that took the place of other tokens at a voter"""
    incomplete: int
    """sessions that were founded while some of their voters were away"""
    changeovers: int = 0
    """times that a verifier went on which had read along, as far as its leader lives"""
    adopted: int = 0
    """positions that verifiers fetched from others instead of computing them, as far as they live"""
    follows: int = 0
    """FOLLOW messages, as far as their leader lives; so are the next two"""
    moves: int = 0
    """times that a session left a verifier which could have gone on"""
    broken: int = 0
    """transfers of state that ended with their connection"""
    parted: int = 0
    """forwards of targets that lie on several machines, as far as the head lives; so is the next one"""
    stages_lost: int = 0
    beside: int = 0
    """forwards that began while others of the same head were under way"""
    guests: int = 0
    """times that a guest was attached"""
    guests_back: int = 0
    """times that it was to a session that it had before"""

    def digest(self) -> str:
        """SHA-256 over all that happened: equal for equal runs, in whichever process."""
        log = sha256()
        for time, kind, node, other, what in self.trace:
            log.update(f"{time!r} {kind} {node} {other} {what!r}\n".encode())
        log.update(f"{self.events} {self.violation}".encode())
        return log.hexdigest()


def run(
    scenario: Scenario, makers: Makers | None = None, trace: list[tuple[float, str, str, str, Any]] | None = None
) -> Outcome:
    """Run a scenario to its end or to the first violation. Raises nothing that a machine raises.

    :param trace: an empty list that becomes :attr:`Outcome.trace`, for a caller that reads it while the run goes on.
    """
    world = FaultyWorld(random.Random(f"run {scenario.seed}"), scenario.conditions)
    if trace is not None:
        world.trace = trace
    world.state_rate, world.state_life = scenario.state_rate, scenario.state_life
    cluster = SimCluster(scenario, world, makers or Makers(WatchedLeader if scenario.followers else Leader))
    contract = contract_of(scenario)
    expected = alone(contract, model_of(0)) if scenario.numerics is Numerics.EQUAL else None
    checker = Checker(world, contract, expected)
    world.observe, world.on_sent = checker.observed, checker.sent
    world.on_sent_to_guest = checker.sent_to_guest
    drivers = list[ClientDriver]()
    violation = None
    try:
        cluster.build()
        for name in scenario.names:
            disk = world.nodes[name].disk
            assert disk is not None
            disk.on_durable = checker.durable
        drivers = ask(cluster, checker)
        Nemesis(cluster, lambda: all(driver.founded() for driver in drivers)).plan()
        for driver in drivers:
            driver.attempt()
        for driver in drivers:
            _drive(world, driver, scenario)
        checker.machines()
    except Violation as found:
        violation = found
    except Exception as error:
        where = traceback.format_exc(limit=-3)
        violation = Violation("exception", f"{type(error).__name__}: {error}\n{where}")
    machines = [machine for node in world.nodes.values() for machine in node.machine.roles.values()]
    leaders = [machine for machine in machines if isinstance(machine, WatchedLeader)]
    return Outcome(
        scenario=scenario,
        violation=violation,
        trace=world.trace,
        events=world.events,
        seconds=world.now,
        healed=max(0.0, world.now - scenario.chaos),
        interruptions=sum(driver.interruptions for driver in drivers),
        sessions=sum(driver.sessions for driver in drivers),
        views=checker.views,
        overwritten=checker.overwritten,
        incomplete=len(checker.incomplete),
        changeovers=sum(_changeovers(node) for node in world.nodes.values()),
        adopted=sum(_adopted(node) for node in world.nodes.values()),
        follows=sum(leader.follows for leader in leaders),
        moves=sum(leader.moves for leader in leaders),
        broken=sum(machine.broken for machine in machines if isinstance(machine, WatchedVerifier)),
        parted=sum(machine.counters.forwards for machine in machines if isinstance(machine, Head)),
        stages_lost=sum(machine.group.losses for machine in machines if isinstance(machine, Head)),
        beside=sum(machine.counters.beside for machine in machines if isinstance(machine, Head)),
        guests=len(checker.attached),
        guests_back=len(checker.attached) - len(set(checker.attached.values())),
    )


def _changeovers(node: SimNode) -> int:
    leader = node.machine.roles.get(Role.LEADER)
    return leader.changeovers if isinstance(leader, Leader) else 0


def _adopted(node: SimNode) -> int:
    verifier = node.machine.roles.get(Role.VERIFIER)
    return verifier.exchange.counters.adopted if isinstance(verifier, Verifier) else 0


def _drive(world: FaultyWorld, driver: ClientDriver, scenario: Scenario) -> None:
    deadline = scenario.chaos + scenario.bound
    while not driver.done:
        if world.events > MAX_EVENTS:
            raise Violation("progress", f"the stream has not ended within the limit of {MAX_EVENTS} events")
        world.step()
        if world.now > deadline:
            client = driver.client
            state = "no session" if client is None else f"{client.state.value} at token {client.chain.position}"
            raise Violation(
                "progress",
                f"the response is still unfinished {scenario.bound:g} s after the last injected fault; "
                f"client state: {state}",
            )

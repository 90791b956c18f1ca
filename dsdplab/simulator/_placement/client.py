"""Send one request at a time, with the fault simulator's client and its checks."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from dsdplab.simulator._placement.nodes import Lan
from dsdplab.simulator.checks import Checker
from dsdplab.simulator.cluster import SimCluster
from dsdplab.simulator.driver import ClientDriver
from dsdplab.simulator.scenario import MEMBERS, Scenario
from dsdproto.registry import CommitProfile
from dsdproto.roles.client import Committed, Completed, Failed, Interrupted, SessionItem, Started


@dataclass(slots=True)
class RequestDriver(ClientDriver):
    """One request and its response. If voters replicate it, it is resumed until complete; else a failure ends it."""

    began: float = field(default=0.0, kw_only=True)
    ended: float = inf
    started: bool = False
    tokens: int = 0
    complete: bool = False
    failure_reason: str = ""
    """The reason for the first failure or interruption, if any."""

    @property
    def quorum(self) -> bool:
        return self.cluster.scenario.commit is CommitProfile.QUORUM

    def deliver(self, item: SessionItem) -> None:
        """See :meth:`ClientDriver.deliver`. Raises Violation."""
        ClientDriver.deliver(self, item)
        match item.item:
            case Started():
                self.started = True
            case Committed(tokens=tokens):
                self.tokens += len(tokens)
            case Completed():
                self.complete = True
            case Interrupted(reason):
                self.failure_reason = self.failure_reason or reason
            case Failed(text=text):
                self.failure_reason, self.done = self.failure_reason or text, True
        if self.done:
            self.ended = self.cluster.world.now


def start_request(lan: Lan, checker: Checker, number: int, leader: str, tokens: int, quorum: bool) -> RequestDriver:
    """Open session `number` on a leader that the client has a link to."""
    scenario = Scenario(
        seed=0,
        commit=CommitProfile.QUORUM if quorum else CommitProfile.SOLO,
        members=len(lan.nodes) - 1,
        tokens=tokens,
        prompt=(3, 1, 4) if tokens > 2 else (),  # The shortest requests also skip the prefill, to save time.
        opens_at=MEMBERS.index(leader),
        temperature=0.8,
    )
    cluster = SimCluster(scenario, lan, clients=lan.clients)
    driver = RequestDriver(cluster, checker, lan.rng, stream=1 + number % 8, sessions=number, began=lan.now)
    driver.attempt()
    return driver

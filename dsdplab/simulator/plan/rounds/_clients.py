"""Simulated clients: route each request to a leader, record its tokens, and issue the next request.

This is part of round-level simulation, where messages are only sizes in bytes.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from dsdplab.simulator.plan.contracts import SyntheticContracts
from dsdplab.simulator.plan.driver import Desk as ClientRouting
from dsdplab.simulator.plan.driver import row_of
from dsdplab.simulator.plan.measure import Meter
from dsdplab.simulator.plan.oracle import seed_of
from dsdplab.simulator.plan.rounds._drafters import Drafter
from dsdplab.simulator.plan.rounds._leaders import Leader
from dsdplab.simulator.plan.rounds.sessions import PendingRequest, Session
from dsdplab.simulator.plan.rounds.traffic import Links, send
from dsdplab.simulator.plan.scenario import Scenario
from dsdplab.simulator.plan.sizes import head_bytes as cbor_head_bytes
from dsdplab.simulator.plan.sizes import size_of, string_bytes
from dsdplab.simulator.plan.workload import Request, Workload
from dsdplab.simulator.plan.world import PlanWorld
from dsdproto.policy.routing import Candidate
from dsdproto.registry import Finish
from dsdproto.wire.messages import Attach, End, Open, Stats
from dsdproto.wire.tokens import TOKEN_BYTES

DUMMY_SESSION_ID, DUMMY_DIGEST = bytes(16), bytes(32)
MINIMAL_CONTRACT = SyntheticContracts().of(Request(0, 0.0, 0, 1, 1), False)
"""Request parameters with a one-token prompt and a one-token response: the baseline for message sizes."""
OPEN_BYTES = size_of(
    Open(session=DUMMY_SESSION_ID, contract=MINIMAL_CONTRACT, max_drafters=1, origins=0, caller=DUMMY_DIGEST)
)
ATTACH_BYTES = size_of(
    Attach(
        session=DUMMY_SESSION_ID,
        contract=MINIMAL_CONTRACT,
        committed=(),
        credit=0,
        window=1,
        width=1,
        cache_domain=DUMMY_DIGEST,
    )
)
"""Size of the message that starts that request on a drafter. ``OPEN_BYTES`` is the same for a leader."""


def extra_bytes(request: Request) -> int:
    """Return how many more bytes a request's contract takes than :data:`MINIMAL_CONTRACT`."""
    prompt = string_bytes(TOKEN_BYTES * request.prompt) - string_bytes(TOKEN_BYTES)
    return prompt + cbor_head_bytes(request.output) + cbor_head_bytes(seed_of(request.number, request.prompt)) - 2


@dataclass(slots=True, eq=False)
class Clients:
    """All client nodes of a run."""

    world: PlanWorld
    scenario: Scenario
    workload: Workload
    meter: Meter
    links: Links
    desks: list[tuple[ClientRouting, list[Leader]]]
    """Each client node's routing state, with the leaders that it is linked to."""
    drafters: dict[str, Drafter]
    """Drafters by node name."""
    live: dict[int, PendingRequest] = field(default_factory=dict)
    """Open requests by number."""
    coming: int = 0
    """Number of scheduled requests: the next arrival, plus users in their think time."""
    _arrivals: Iterator[Request] = field(init=False)
    _horizon: float = field(init=False)

    def __post_init__(self) -> None:
        self._horizon = self.scenario.duration + self.scenario.drain

    def begin(self) -> None:
        """Schedule the first request."""
        self._arrivals = self.workload.arrivals()
        self._next_arrival()

    @property
    def idle(self) -> bool:
        """Whether no request is open or scheduled."""
        return not self.coming and not self.live

    # ------------------------------------------------------------ requests

    def _next_arrival(self) -> None:
        request = next(self._arrivals, None)
        if request is not None:
            self.coming += 1
            self.world.at(request.at, self._arrive, request)

    def _arrive(self, request: Request) -> None:
        self._next_arrival()
        self._submit(request)

    def _submit(self, request: Request) -> None:
        """Route a request to a leader, and schedule its arrival there."""
        self.coming -= 1
        client, leaders = self.desks[request.client % len(self.desks)]
        pending = PendingRequest(request, client, gaps=[] if self.meter.has_rows else None, attempts=1)
        self.live[request.number] = pending
        self.meter.arrived(self.world.now, request.output)
        candidates = [self._candidate(client, leader) for leader in leaders]
        leader = leaders[client.router.choose(candidates, client.draw())]
        client.open[leader.name] += 1
        pending.leader = leader.name
        pending.back, outbound = self.links.of(leader.name, client.node.name)
        now, extra = self.world.now, extra_bytes(request)
        if client.node.name in self.drafters:
            # Simulate this machine's earlier messages first, so that they leave in order.
            self.drafters[client.node.name].catch_up(now)
        self.world.at(send(self.world, outbound, OPEN_BYTES + extra, now), leader.open, pending, ATTACH_BYTES + extra)

    def _candidate(self, client: ClientRouting, leader: Leader) -> Candidate:
        """Return the load and latency figures by which the client's router compares this leader with others."""
        if self.scenario.routing.kind in ("random", "round-robin"):
            return _UNMEASURED_CANDIDATE
        (lane, _), cost = self.links.of(leader.name, client.node.name), leader.known_cost
        return Candidate(client.open[leader.name], cost.queue, cost.forward, 0.0 if lane is None else lane.link.rtt)

    # ------------------------------------------------------------ responses

    def block(self, question: PendingRequest, tokens: int, at: float) -> None:
        """Record tokens that arrive at time `at`: immediately, unless measurement starts or ends before then."""
        if question.late or self.world.now < self.scenario.warmup <= at or at > self._horizon:
            question.late += 1
            self.world.at(at, self._deliver_block, question, tokens)
        else:
            self.meter.block(tokens, question.take(tokens, at), at)

    def _deliver_block(self, pending: PendingRequest, tokens: int) -> None:
        now = self.world.now
        pending.late -= 1
        self.meter.block(tokens, pending.take(tokens, now), now)

    def end(self, session: Session) -> None:
        """Send END to the client, after the stream's last block."""
        stats = Stats(
            rounds=session.rounds,
            drafted=session.drafted,
            verified=session.verified,
            accepted=session.accepted,
            waste=tuple(session.waste),
        )
        size = size_of(End(finish=int(Finish.LENGTH), position=session.position, digest=DUMMY_DIGEST, stats=stats))
        at = send(self.world, session.question.back, size, self.world.now)
        self.world.at(at, self._ended, session.question, stats)

    def _ended(self, pending: PendingRequest, stats: Stats) -> None:
        """Record a completed request, and schedule the user's next one, if any. Stop the simulation once idle."""
        now, client = self.world.now, pending.desk
        del self.live[pending.request.number]
        client.open[pending.leader] -= 1
        self.meter.ended(row_of(pending, "done", "", now, stats), now, stats)
        next_request = self.workload.next(pending.request, now)
        if next_request is not None:
            self.coming += 1
            self.world.at(next_request.at, self._submit, next_request)
        elif self.idle:
            self.world.stopped = True


_UNMEASURED_CANDIDATE = Candidate()

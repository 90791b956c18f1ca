"""Pipelined prefill: a verifier offloads the last layers of a long prompt to stages (spec/prefill.md).

An idle verifier of the same target can act as a stage. A *seat* is a reserved stage, and a *piece* is a chunk::

    verifier: first layers --rows--> stage --rows--> stage
        ^                              |               |
        +------- keys and values ------+---- and rows -+

One prompt at a time runs through the pipeline, in a scratch sequence of the model. The prompt's session adopts the
completed positions at the end, or when a stage fails. A failure therefore loses only the chunks in flight.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

from dsdproto.effects import LOCAL_FAR, LOCAL_NEAR, Key, LinkUp, Received, Refuse, Send, SetTimer, Speaker
from dsdproto.errors import PeerError
from dsdproto.policy._pipelining import MIN_POSITIONS, balance_layers, worth_assisting
from dsdproto.policy.splitting import Holding
from dsdproto.registry import ErrorCode, Feature, Role, Scope
from dsdproto.roles.layout import fits
from dsdproto.roles.stage_seat import Piece, StageSeat
from dsdproto.roles.verifier.session import Session
from dsdproto.roles.work import Arrived, LayersWork, PipelineItem, VerifyDone
from dsdproto.wire.messages import Error, Kept, ModelOffer, Passed, Seat, Seated, Vacate

PIPELINE = "pipeline"
"""Timer key for stage timeouts. Also the model's key for the scratch sequence."""
CHUNK_ROWS = 32
"""Rows per chunk: enough to amortize streaming the weights, but few compared with a prompt."""
MAX_TIME_RATIO = 0.85
"""Maximum expected time of a pipelined prefill, as a fraction of the time without help."""
FAILURE_COOLDOWN_S = 60.0
"""Cooldown in seconds for a stage that refused, failed or timed out."""
BUSY_RETRY_S = 2.0
"""Cooldown in seconds for a stage that is busy with other work."""
MAX_RUNS = 2
"""Maximum attempts per session. Each restarts at position 0, so a flapping stage could otherwise stall it forever."""
MIN_SAMPLE_S = 2.0
"""Seconds that a stage must have worked before a run is stopped for being slow."""
PACE_TTL_S = 600.0
"""Seconds after which a stage's measured speed expires, so that a slow stage gets another chance."""


@dataclass(frozen=True, slots=True)
class PipelineConfig:
    """Settings for a target whose layers other machines can compute."""

    own: ModelOffer
    """all of the target's layers, in the form of a stage's offer"""
    row_bytes: int
    state_bytes: int
    """bytes of KV state per layer and position"""
    open_channel: Callable[[int], int]
    """returns a new channel number on a link"""
    profile: bytes | None = None
    """numeric profile of the whole target; a verifier with the same one can be a stage (clause PF-6)"""


@dataclass(slots=True)
class _Timing:
    """Seconds per layer on a stage and on this verifier, summed over the same chunks."""

    there_s: float = 0.0
    here_s: float = 0.0


@dataclass(slots=True, eq=False)
class _Run:
    """One pipelined prefill in progress."""

    session: Session
    tokens: tuple[int, ...]
    layers: int
    """number of leading layers that the verifier computes itself"""
    seats: list[StageSeat]
    piece: int
    await_seats: bool
    """a stage was busy last time, so nothing is computed until all have accepted"""
    begun: int = 0
    """positions that have been through the first layers"""
    complete: int = 0
    """positions for which the model has the state of all layers"""
    kept: dict[Key, bytearray] = field(default_factory=dict)
    """KV state received so far for each stage's oldest unanswered ROWS"""
    arrived: deque[Arrived] = field(default_factory=deque)
    seconds: list[float] = field(default_factory=list)
    """seconds that the first layers took, by chunk"""
    timings: dict[Key, _Timing] = field(default_factory=dict)
    """timings by stage"""
    failed: bool = False

    @property
    def next(self) -> int:
        """Number of rows that may start now. One chunk per stage plus one queued keeps every machine busy."""
        if self.await_seats and not all(seat.seated for seat in self.seats):
            return 0
        room = self.begun - self.complete < (len(self.seats) + 2) * self.piece
        return min(self.piece, len(self.tokens) - self.begun) if room and not self.failed else 0


@dataclass(slots=True)
class Pipeline(Speaker):
    """Runs pipelined prefills and appends its effects to ``out``. Without a ``config`` it does nothing."""

    config: PipelineConfig | None = None
    run: _Run | None = None
    abandoned: bool = False
    """whether the model still holds the scratch sequence of a canceled run"""
    positions: int = 0
    """total positions prefilled through the pipeline"""
    _links: dict[int, LinkUp] = field(default_factory=dict)
    _shunned: dict[int, float] = field(default_factory=dict)
    """end of the cooldown, by link"""
    _busy: set[int] = field(default_factory=set)
    """links whose stage had other work when it was last asked"""
    _paces: dict[int, tuple[float, float]] = field(default_factory=dict)
    """by link, the stage's time per layer relative to this verifier's, and when it was measured"""

    @property
    def seats(self) -> dict[Key, StageSeat]:
        return {} if self.run is None or self.run.failed else {seat.key: seat for seat in self.run.seats}

    @property
    def waiting(self) -> set[Key]:
        """The key of the session that is blocked until the stages respond, if any."""
        run = self.run
        return set() if run is None or run.next or run.arrived or run.failed else {run.session.key}

    # ------------------------------------------------------------ choosing stages

    def up(self, event: LinkUp) -> None:
        """Handle a new link, or a change in the models that its peer offers."""
        if self.config is None or event.link in (LOCAL_FAR, LOCAL_NEAR):
            return
        self._links.pop(event.link, None)
        if {Feature.LAYERS, Feature.PREFILL} <= event.features and self._offer(event) is not None:
            self._links[event.link] = event

    def down(self, link: int) -> None:
        for books in (self._links, self._shunned, self._paces):
            books.pop(link, None)
        self._busy.discard(link)
        if any(key[0] == link for key in self.seats):
            self._fail()

    def _offer(self, up: LinkUp) -> ModelOffer | None:
        """Return the layers that a peer can compute. For a verifier they follow from its numeric profile."""
        assert self.config is not None
        own, profile = self.config.own, self.config.profile
        if Role.STAGE in up.peer.roles:
            return next((offer for offer in up.peer.models if fits(own, offer, None)), None)
        if Role.VERIFIER in up.peer.roles and Feature.ASSIST in up.features and profile is not None:
            for offer in up.peer.models:
                if offer.role == Role.VERIFIER and offer.profile == profile:
                    return replace(own, name=offer.name, max_context=offer.max_context, slots=None)
        return None

    def look(
        self, inside: Mapping[Any, Session], fetching: Callable[[Key], int], position_s: float | None, now: float
    ) -> None:
        """Cancel the run if its session was evicted, and start one if worthwhile. Call it between jobs.

        :param fetching: returns the number of a session's KV blocks that other verifiers are sending.
        :param position_s: seconds that the prefill of one position takes here, if known.
        """
        if self.run is not None and inside.get(self.run.session.key) is not self.run.session:
            self._fail()
            self.run, self.abandoned = None, True
        for session in inside.values() if self._links and self.run is None else ():
            # A KV cache download, or a prefix shared with a running session, is faster than the pipeline.
            if session.missing < MIN_POSITIONS or session.shared is not None or fetching(session.key):
                continue
            if session.assist == 0 or session.assisted_runs >= MAX_RUNS:
                continue
            verifiers = session.assist == 1 and worth_assisting(session.missing, position_s)
            if self._begin(session, verifiers, now):
                return

    def _begin(self, session: Session, verifiers: bool, now: float) -> bool:
        """Start a run if that is faster, and return whether it did. Stages have no cache, so it starts at 0."""
        assert self.config is not None
        positions = session.chain.position - 1
        offers = dict(self._available(positions, verifiers, now))
        if not offers:
            return False
        slowest, holdings = self._split(offers, now)
        if slowest * positions > MAX_TIME_RATIO * self._layers * session.missing:
            return False
        seats = []
        for each in holdings:
            most = self._links[each.machine].peer.limits.max_payload // 2
            key = each.machine, self.config.open_channel(each.machine)
            seats.append(StageSeat(key, "", each.first, each.last, most, now))
            name = offers[each.machine].name
            message = Seat(model=name, first=each.first, last=each.last, slots=positions, max_context=positions)
            self.out.append(Send(*key, message))
        piece = max(1, min(CHUNK_ROWS, *[seat.most // self._sizes[0] for seat in seats]))
        await_seats = any(each.machine in self._busy for each in holdings)
        self.run = _Run(session, session.chain.tokens[:-1], holdings[0].first, seats, piece, await_seats)
        self._watch(now)
        return True

    @property
    def _layers(self) -> int:
        assert self.config is not None and self.config.own.layers is not None
        return self.config.own.layers[1]

    def _available(self, positions: int, verifiers: bool, now: float) -> Iterable[tuple[int, ModelOffer]]:
        """Yield link and offer of the stages that may be asked, and of the verifiers too if ``verifiers``."""
        for link, up in self._links.items():
            if now >= self._shunned.get(link, now) and (verifiers or Role.STAGE in up.peer.roles):
                offer = self._offer(up)
                if offer is not None and positions <= min(offer.max_context, offer.slots or positions):
                    yield link, offer

    def _split(self, offers: Mapping[int, ModelOffer], now: float) -> tuple[float, list[Holding]]:
        """See :func:`balance_layers`. A stage that has not been measured counts as equally fast."""
        holdings = []
        for link, offer in offers.items():
            assert offer.layers is not None
            first, last = offer.layers
            pace, measured = self._paces.get(link, (1.0, now))
            holdings.append(Holding(link, first, last, pace if now < measured + PACE_TTL_S else 1.0))
        return balance_layers(self._layers, holdings)

    def _measure(self, run: _Run, seat: StageSeat, piece: Piece, now: float) -> None:
        """Update a stage's pace. Stop the run if the rest is faster alone, or all of it with another split."""
        if not piece.number:
            return  # It includes warm-up on both machines.
        timing, layers = run.timings.setdefault(seat.key, _Timing()), seat.last - seat.first
        timing.there_s += seat.last_s / layers
        timing.here_s += run.seconds[piece.number] / run.layers
        if not timing.there_s or not timing.here_s:
            return
        pace = timing.there_s / timing.here_s
        self._paces[seat.key[0]] = pace, now
        if timing.there_s * layers < MIN_SAMPLE_S:
            return
        left, restart = len(run.tokens) - run.begun, inf
        if run.session.assisted_runs < MAX_RUNS:
            offers = dict(self._available(len(run.tokens), run.session.assist == 1, now))
            restart = self._split(offers, now)[0] * len(run.tokens) / MAX_TIME_RATIO
        if min(self._layers * left, restart) < pace * layers * left:
            self._fail()

    # ------------------------------------------------------------ local model

    def item(self, session: Session) -> PipelineItem | None:
        """Return the model's pipeline work for a session's prefill, or None if the session is not pipelined."""
        run = self.run
        if run is None or run.session is not session:
            return None
        arrived = tuple(run.arrived)
        run.arrived.clear()
        run.complete += sum([each.count for each in arrived])
        handed = run.complete if run.failed or run.complete == len(run.tokens) else None
        return PipelineItem(PIPELINE, run.tokens, run.layers, run.begun, run.next, arrived, handed)

    def computed(self, item: PipelineItem, done: VerifyDone | None, seconds: float, now: float) -> None:
        """Handle the model's result for ``item``, which took ``seconds``. ``done`` is None if the job failed."""
        run = self.run
        assert run is not None
        if item.handed is not None:
            self._end(run, done is not None and done.differs)
        elif done is None or len(done.begun) != item.count * self._sizes[0]:
            # The scratch sequence is now unreliable. The session continues from its own state.
            self._shun(run.seats, now + FAILURE_COOLDOWN_S)
            self.run, self.abandoned = None, True
        elif item.count and not run.failed:
            places = tuple(range(run.begun, run.begun + item.count))
            work = LayersWork(places, tuple([max(place - 1, 0) for place in places]), done.begun)
            run.begun += item.count
            run.seconds.append(seconds)
            self._send(run.seats[0], Piece([], len(run.seconds) - 1, work, 0), now)

    def _end(self, run: _Run, differs: bool) -> None:
        if differs:
            self._shun(run.seats, inf)
        self.positions += 0 if differs else run.complete
        self._fail()
        self.run = None

    # ------------------------------------------------------------ remote stages

    def received(self, event: Received, now: float) -> None:
        """Handle a message on one of the channels in :attr:`seats`."""
        seat = self.seats[event.link, event.channel]
        try:
            match event.message:
                case Seated():
                    seat.seated = True
                    self._busy.discard(event.link)
                case Kept(state=state):
                    self._kept(seat, state)
                case Passed() as passed:
                    self._passed(seat, seat.passed(passed, now), passed.rows, now)
                case Vacate() | Error(code=ErrorCode.OVERLOADED):
                    self._busy.add(event.link)
                    return self._shun([seat], now + BUSY_RETRY_S, closed=True)
                case Error():
                    return self._shun([seat], now + FAILURE_COOLDOWN_S, closed=True)
        except PeerError as error:
            self.out.append(Refuse(*seat.key, error))
            return self._shun([seat], now + FAILURE_COOLDOWN_S, closed=True)
        if seat.key in self.seats:
            self._send(seat, None, now)

    @property
    def _sizes(self) -> tuple[int, int]:
        assert self.config is not None
        return self.config.row_bytes, self.config.state_bytes

    def _kept(self, seat: StageSeat, state: bytes) -> None:
        assert self.run is not None
        kept = self.run.kept.setdefault(seat.key, bytearray())
        kept += state
        if len(kept) > self.run.piece * (seat.last - seat.first) * self._sizes[1]:
            raise _invalid(
                f"a pipeline stage sent {len(kept)} bytes of KV cache, more than one prefill chunk (ROWS) can produce"
            )

    def _passed(self, seat: StageSeat, piece: Piece, rows: bytes, now: float) -> None:
        run, places = self.run, piece.work.slots
        assert run is not None
        state, due = bytes(run.kept.pop(seat.key, b"")), len(places) * (seat.last - seat.first) * self._sizes[1]
        if len(state) != due:
            raise _invalid(f"a pipeline stage sent {len(state)} bytes of KV cache for a prefill chunk, expected {due}")
        piece.of.append(state)
        if seat is run.seats[0] and not piece.number:
            run.session.assisted_runs += 1
        if seat is run.seats[-1]:
            run.arrived.append(Arrived(places[0], len(places), b"".join(filter(None, piece.of)), rows))
        else:
            self._send(run.seats[run.seats.index(seat) + 1], replace(piece, work=replace(piece.work, rows=rows)), now)
        self._measure(run, seat, piece, now)

    def _send(self, seat: StageSeat, piece: Piece | None, now: float) -> None:
        if piece is not None:
            seat.queue.append(piece)
        while seat.seated and (rows := seat.next(now, back=True)) is not None:
            self.out.append(Send(*seat.key, replace(rows, state=1)))
        self._watch(now)

    def _watch(self, now: float) -> None:
        if due := [seat.late for seat in self.seats.values() if seat.late is not None]:
            self.out.append(SetTimer(PIPELINE, max(min(due), now)))

    def fired(self, now: float) -> None:
        """Handle the timer: put overdue stages on cooldown."""
        if late := [seat for seat in self.seats.values() if seat.late is not None and seat.late <= now + 1e-6]:
            self._shun(late, now + FAILURE_COOLDOWN_S)
        self._watch(now)

    def _shun(self, seats: list[StageSeat], until: float, closed: bool = False) -> None:
        """Put stages on cooldown and stop the run. ``closed``: their channels are already closed."""
        self._shunned |= {seat.key[0]: until for seat in seats if seat.key[0] in self._links}
        self._fail(*[seat.key for seat in seats if closed])

    def _fail(self, *closed: Key) -> None:
        """Stop the run and release all stages, except on the channels that are already ``closed``."""
        self.out += [Send(*key, Vacate()) for key in self.seats if key not in closed]
        if self.run is not None:
            self.run.failed = True


def _invalid(text: str) -> PeerError:
    return PeerError(ErrorCode.MESSAGE_INVALID, "PF-1", text, scope=Scope.SESSION)

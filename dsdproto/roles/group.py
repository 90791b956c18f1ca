"""The other machines of a target that lies on several: who has which layers, what rows go there (SPEC.md, LY-1 to 9).

A *part* is a run of layers that the model at the head sends rows to, and keeps these rows for. Mostly one stage
computes it; where one was lost, several may take its place::

    part:   VACANT --offers cover it--> SEAT to each --SEATED--> READY --rows--> READY
               ^                                                   |
               +------------- a stage is lost, silent, or errs ----+

A forward that asks for a part that is not ready waits. What a new stage does not know, the head's model sends again: it
is told once that there is a new one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Set
from dataclasses import dataclass, field, replace
from typing import Any

from dsdproto.effects import (
    LOCAL_FAR,
    LOCAL_NEAR,
    AfterSent,
    Compute,
    Key,
    LinkUp,
    Received,
    Refuse,
    Send,
    SetTimer,
    Speaker,
)
from dsdproto.errors import PeerError
from dsdproto.identity import node_id_text
from dsdproto.policy.splitting import Holding, chain, gaps
from dsdproto.registry import MAX_PAYLOAD, Feature, Role
from dsdproto.roles.layout import Layout, about_other_files, fits, of_other_files, unlike
from dsdproto.roles.layout import cut as cut_target
from dsdproto.roles.part import Forward, Part
from dsdproto.roles.stage import said
from dsdproto.roles.stage_seat import LEAST, Piece, StageSeat, cut
from dsdproto.roles.work import LayersWork, RowsGiven, RowsWanted
from dsdproto.wire.messages import Error, ModelOffer, Passed, Seat, Seated, Vacate

GROUP = "group"
"""Timers: (GROUP, None) for whatever is late, (GROUP, key) when a stage's link has room for the next message."""
PIECE = 1 << 19
"""Bytes of rows in one message (clause LY-8)."""
MOMENT = 0.001
"""Seconds from now that the timer fires at the earliest: the last bit of a clock's number is no time to wait for."""
SHUNNED = 10.0
"""Seconds for which a stage is not asked again that refused, erred or was silent."""


@dataclass(frozen=True, slots=True)
class GroupConfig:
    own: ModelOffer
    """what the head holds, as a stage would offer it: the others need the same name, vocabulary and ``profile_text``"""
    layers: int
    """of the whole target"""
    payload: int = MAX_PAYLOAD
    """bytes that this node takes in one message"""
    patience: float = 10.0
    """seconds that sessions wait for layers that nobody has"""


@dataclass(slots=True)
class Group(Speaker):
    """Takes what links and stages bring, and says in ``out`` what is to be done.

    :param open_channel: gives a fresh channel number on a link (``NodeMachine.channel``).
    """

    config: GroupConfig
    open_channel: Callable[[int], int]
    layout: Layout | None = None
    """None: there never was a machine for every layer yet"""
    parts: list[Part] = field(default_factory=list)
    seats: dict[Key, tuple[Part, StageSeat]] = field(default_factory=dict)
    given_up: bool = False
    """some layers have been on no machine for so long that nobody should wait for them"""
    losses: int = 0
    """stages that were lost"""
    _links: dict[int, LinkUp] = field(default_factory=dict)
    _shunned: dict[bytes, float] = field(default_factory=dict)
    """node ids, and until when they are not asked"""
    _forwards: dict[Any, Forward] = field(default_factory=dict)
    """by job, in the order in which they asked"""
    _alarm: float | None = None
    _rests: float = 0.0
    """until when nothing is asked for, as others want it too"""
    _luck: float = 0.0
    """from 0 to 1, by node"""

    # ------------------------------------------------------------ how things are

    @property
    def missing(self) -> str:
        """Which layers nobody has, for people; empty: none."""
        if self.layout is not None:
            lost = [part.why for part in self.parts if part.vacant and part.why]
            return "; ".join(lost and lost + self._other_files)
        held = [(each.first, each.last) for each in self._offers(0.0)]
        ranges = " and ".join([said(*gap) for gap in gaps(*self._others, held)])
        if not ranges:
            return ""
        others = [_named(up) for up in self._links.values() if any(unlike(self.config.own, x) for x in up.peer.models)]
        text = f"no machine that is connected has {ranges} of {self.config.own.name!r}"
        if told := self._other_files:
            return "; ".join([text, *told])
        return text + (f" for this one's engine; {' and '.join(others)} computes with another" if others else "")

    @property
    def _other_files(self) -> list[str]:
        """A sentence about machines that have another model by this name, if there are any."""
        own = self.config.own
        found = [_named(up) for up in self._links.values() if any(of_other_files(own, x) for x in up.peer.models)]
        return [about_other_files(own.name, found)] if found else []

    @property
    def elsewhere(self) -> list[tuple[int, int]]:
        """Layers that other machines have, whether they compute them for this head or not yet."""
        seated = {(seat.first, seat.last) for _, seat in self.seats.values()}
        return sorted(seated | {(each.first, each.last) for each in self._offers(float("inf"))})

    @property
    def ready(self) -> bool:
        """All layers have a place."""
        return self.layout is not None and all(part.lost is None for part in self.parts)

    @property
    def waits(self) -> bool:
        """The model waits for layers that nobody has."""
        return any(forward.part.vacant for forward in self._forwards.values())

    @property
    def asked(self) -> Set[Any]:
        """Jobs whose next step is not the model's but another machine's."""
        return self._forwards.keys()

    @property
    def stages(self) -> list[StageSeat]:
        """All that compute for this head, in the order of their layers."""
        return [seat for part in self.parts for seat in part.seats]

    @property
    def _others(self) -> tuple[int, int]:
        """Layers that the head does not hold."""
        assert self.config.own.layers is not None
        return self.config.own.layers[1], self.config.layers

    # ------------------------------------------------------------ links and messages

    def up(self, event: LinkUp, now: float) -> None:
        """A link came up, or its peer has other models now."""
        if event.link in (LOCAL_FAR, LOCAL_NEAR):
            self._luck = hashlib.sha256(event.peer.node_id).digest()[0] / 256
        elif not event.state:
            self._links[event.link] = event
            if Role.STAGE in event.peer.roles:  # whatever was wrong with it, or with others, may be over
                self._rests = now
                self._shunned.pop(event.peer.node_id, None)
            self._look(now)

    def down(self, link: int, reason: str, now: float) -> None:
        """It is gone."""
        self._links.pop(link, None)
        for key in [key for key in self.seats if key[0] == link]:
            self._lose(key, reason, now)
        self._look(now)

    def received(self, event: Received, now: float) -> None:
        """One of :attr:`seats` says something."""
        key = (event.link, event.channel)
        part, seat = self.seats[key]
        match event.message:
            case Seated():
                seat.seated = True
                if not part.vacant and all(each.seated for each in part.seats):
                    part.lost, part.why = None, ""
                    self._go_on(now)
            case Passed() as passed:
                try:
                    piece = seat.passed(passed, now)
                except PeerError as error:
                    self.out.append(Refuse(*key, error))
                    self._shun(key, error.text, now)
                else:
                    self._next(part, seat, now)
                    self._took(part, seat, piece, passed.rows, now)
                    self._go_ahead()
            case Vacate():
                self._lose(key, "it gave them up", now)
                self._look(now)
            case Error(text=text):
                self._shun(key, text, now)

    # ------------------------------------------------------------ who has what

    def _offers(self, now: float) -> dict[Holding, ModelOffer]:
        """Layers of this target that others could compute who have no seat yet."""
        taken, found = {key[0] for key in self.seats}, {}
        for link, up in self._links.items():
            shunned = now < self._shunned.get(up.peer.node_id, now)
            if link in taken or shunned or Role.STAGE not in up.peer.roles or Feature.LAYERS not in up.features:
                continue
            for offer in up.peer.models:
                if offer.layers is not None and fits(self.config.own, offer, self.layout):
                    found[Holding(link, *offer.layers)] = offer
        return found

    def _look(self, now: float) -> None:
        """Give out seats for layers that nobody has."""
        self._shunned = {node: until for node, until in self._shunned.items() if now < until}
        if self.layout is None:
            self._form(self._offers(now))
        found, free = [], list(self._offers(now))
        for part in self.parts:
            for gap in part.vacant:
                found.append((part, chain(*gap, free)))
                taken = {holding.machine for holding in found[-1][1] or ()}
                free = [holding for holding in free if holding.machine not in taken]
        if self.given_up and (now < self._rests or any(holdings is None for _, holdings in found)):
            return
        for part, holdings in found:
            for holding in holdings or ():
                self._seat(part, holding, now)

    def _form(self, offers: dict[Holding, ModelOffer]) -> None:
        """Cut the target, if there is somebody for each layer."""
        found = chain(*self._others, list(offers))
        if found is None:
            return
        whole = {holding: next(each for each in offers if covers(each, holding)) for holding in found}
        self.layout = cut_target(self.config.own, [(holding, offers[whole[holding]]) for holding in found])
        self.parts = [Part(first, last, lost=float("-inf")) for first, last in self.layout.parts]

    def _seat(self, part: Part, holding: Holding, now: float) -> None:
        assert self.layout is not None
        link, first, last = holding.machine, holding.first, holding.last
        up = self._links[link]
        most = min(PIECE, up.peer.limits.max_payload // 2, self.config.payload // 2)
        seat = StageSeat((link, self.open_channel(link)), _named(up), first, last, most, now)
        self.seats[seat.key] = part, seat
        part.seats = sorted([*part.seats, seat], key=lambda each: each.first)
        slots, context = self.layout.slots, self.layout.max_context
        message = Seat(model=self.config.own.name, first=first, last=last, slots=slots, max_context=context)
        self.out.append(Send(*seat.key, message))

    def _shun(self, key: Key, why: str, now: float) -> None:
        """Do without a stage that refuses, errs or is silent, and look for another one."""
        self._shunned[self._links[key[0]].peer.node_id] = now + SHUNNED
        self._lose(key, why, now)
        self._look(now)

    def _let_go(self, now: float) -> None:
        """Have nothing while not everything can be had: another head may wait for it, and have the rest. Both try again
        after a while, which is another one for each.
        """
        self._rests = now + SHUNNED * (0.5 + self._luck)
        for key in list(self.seats):
            self.out.append(Send(*key, Vacate()))
            self._lose(key, "", now)

    def _lose(self, key: Key, why: str, now: float) -> None:
        """A seat is over; ``why``: the stage is lost."""
        part, seat = self.seats.pop(key)
        self.losses += seat.seated and bool(why)
        part.seats.remove(seat)
        part.turn += 1
        if any(each.job for each in (seat, *part.seats)):
            part.renewed = part.turn
        part.lost = now if part.lost is None else part.lost
        if why:
            them = "it" if seat.last == seat.first + 1 else "them"
            part.why = f"{said(seat.first, seat.last)} lay on {seat.name} ({why}), and no other machine holds {them}"
        for forward in self._forwards.values():
            if forward.part is part:
                forward.results = []
        for each in part.seats:
            each.queue.clear()

    # ------------------------------------------------------------ rows

    def wanted(self, job: Any, wanted: RowsWanted, now: float) -> None:
        """The model cannot go on without these rows."""
        part = self.parts[wanted.part]
        heard = part.told if wanted.heard is None else wanted.heard
        self._forwards[job] = Forward(job, part, wanted.work, wanted.forward, heard)
        self._go_on(now)

    def _go_on(self, now: float) -> None:
        for forward in list(self._forwards.values()):
            if not forward.results:
                self._ask(forward, now)

    def _ask(self, forward: Forward, now: float) -> None:
        part = forward.part
        if part.lost is not None:
            if self.given_up:
                self._give(forward, RowsGiven(b"", error=self.missing))
        elif forward.heard < part.renewed:
            part.told = part.renewed
            self._give(forward, RowsGiven(b"", renewed=True, turn=part.renewed))
        else:
            pieces = cut(forward.work, min([seat.most for seat in part.seats]))
            forward.results = [None] * len(pieces)
            queue = part.seats[0].queue
            queue.extend([Piece(forward.results, n, work, part.turn) for n, work in enumerate(pieces)])
            self._next(part, part.seats[0], now)
            self._go_ahead()

    def _go_ahead(self) -> None:
        """The model need not wait for rows that it does not want back, but for a stage that has too many of them."""
        for forward in list(self._forwards.values()):
            if forward.results and not forward.work.wanted and not forward.part.seats[0].busy:
                self._give(forward, RowsGiven(b""))

    def _next(self, part: Part, seat: StageSeat, now: float) -> None:
        """Send what a stage may have next: one message at a time waits for the link."""
        message = seat.next(now, back=seat is not part.seats[-1])
        if message is not None:
            self.out.append(Send(*seat.key, message))
            if seat.queue:
                self.out.append(AfterSent(seat.key[0], (GROUP, seat.key)))

    def _took(self, part: Part, seat: StageSeat, piece: Piece, rows: bytes, now: float) -> None:
        """A stage has computed a piece: it goes on to the next one, or to the model."""
        work = piece.work
        if piece.turn != part.turn:
            return  # somebody was lost meanwhile, and it is asked for again
        if seat is not part.seats[-1]:
            after = part.seats[part.seats.index(seat) + 1]
            work = LayersWork(work.slots, work.parents, rows, work.wanted)
            after.queue.append(Piece(piece.of, piece.number, work, piece.turn))
            self._next(part, after, now)
            return
        piece.of[piece.number] = rows
        for forward in list(self._forwards.values()):
            if piece.of is forward.results and None not in piece.of:
                self._give(forward, RowsGiven(b"".join([each or b"" for each in piece.of])))

    def _give(self, forward: Forward, given: RowsGiven) -> None:
        del self._forwards[forward.job]
        self.out.append(Compute(forward.job, replace(given, forward=forward.number)))

    # ------------------------------------------------------------ time

    def fired(self, key: Any, now: float) -> None:
        """A timer of the group is due."""
        if key is not None:
            if key in self.seats:
                self._next(*self.seats[key], now)
            return
        self._alarm = None
        self._look(now)
        for _, seat in list(self.seats.values()):
            if seat.late is None or now < seat.late:
                continue
            # Who is late is left alone where nobody could do better, but for one who never took the seat.
            if seat.refuses(now) or chain(seat.first, seat.last, list(self._offers(now))):
                self.out.append(Send(*seat.key, Vacate()))
                self._shun(seat.key, "it does not answer", now)
        self._go_on(now)

    def settle(self, now: float) -> None:
        """After each event: let go what is of no use, and have the timer fire when something will be late."""
        patience = self.config.patience
        vacant = [part for part in self.parts if part.vacant]
        if self.ready:
            self.given_up = False
        elif any(part.lost is not None and now >= part.lost + patience for part in vacant):
            self.given_up = True
            if self.seats:
                self._let_go(now)
            self._go_on(now)
        times = [seat.late for _, seat in self.seats.values() if seat.late is not None]
        times += [until for until in (*self._shunned.values(), self._rests) if until > now and not self.ready]
        times += [part.lost + patience for part in vacant if part.lost is not None and not self.given_up]
        if not times:
            return
        due = min(times)
        if due <= now:  # there is nobody better
            due = now + LEAST
        due = max(due, now + MOMENT)
        if self._alarm is None or due < self._alarm:
            self._alarm = due
            self.out.append(SetTimer((GROUP, None), due))


def _named(up: LinkUp) -> str:
    """A machine, for people."""
    return node_id_text(up.peer.node_id)[:13] + (f" at {up.place}" if up.place else "")


def covers(one: Holding, other: Holding) -> bool:
    """Whether ``other`` is a part of ``one``."""
    return one.machine == other.machine and one.first <= other.first and other.last <= one.last

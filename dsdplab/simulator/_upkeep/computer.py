"""What ``dsdp up`` does on one machine: it hears the others, asks its steward, measures itself, loads, takes roles.

Nothing is scheduled that could not change anything: a machine listens only after another has news, and looks only
after it has heard some, or when something is due.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import permutations
from math import inf
from typing import Any, Protocol

from dsdplab.simulator._upkeep.nodes import NOTICE, WHOLE, Lan
from dsdproto.testmodel import LAYERS
from reference_nodes.healing import Change, Machine, Room, Span, Speed, Steward, answers

HEAR, LOOK = 2.0, 1.0
"""Seconds from one time that a machine hears another to the next, and between two looks of its steward."""
FINDS_ROOM = 8.0
"""Seconds after its start by which a machine knows its room."""
ANEW = 15.0
"""Seconds after which a head starts anew whose group stays incomplete although all layers are ready."""
NOISE, DISTURBED = 0.03, 0.15
"""By how much a measurement is off, and the share of those that other work makes up to five times as long."""


class Judge(Protocol):
    """Whoever watches the machines."""

    def changes(self, computer: Computer, change: Change) -> None: ...
    def measured(self, computer: Computer) -> None: ...
    def loads(self, seconds: float) -> None: ...
    def before_roles(self, computer: Computer) -> float: ...
    def took_roles(self, computer: Computer, before: Span | None) -> None: ...
    def asked(self, at: float) -> bool: ...


@dataclass(slots=True)
class Site:
    """What all machines share."""

    lan: Lan
    rng: random.Random
    judge: Judge
    computers: dict[str, Computer] = field(default_factory=dict)
    skipped: float = 0.0
    """idle seconds that the machines' clocks have seen, and their nodes have not"""
    pending: int = 0
    """things that machines are about to do"""

    @property
    def now(self) -> float:
        """On the machines' clocks."""
        return self.lan.now + self.skipped

    def later(self, seconds: float, action: Callable[..., None], *args: Any) -> None:
        """Call ``action`` after a while. The cluster is not at rest until then."""
        self.pending += 1
        self.lan.at(self.lan.now + seconds, self._do, action, args)

    def _do(self, action: Callable[..., None], args: tuple[Any, ...]) -> None:
        self.pending -= 1
        action(*args)

    def rewired(self) -> None:
        """Machines came or went, or the network has changed."""
        for computer, other in permutations(self.computers.values(), 2):
            if self.lan.reaches(computer.name, other.name) != (other.name in computer.near):
                computer.near ^= {other.name}
                computer.listen(other, 0.0 if other.name in computer.near else NOTICE)


@dataclass(eq=False, slots=True)
class Computer:
    """One machine through all its lives.

    :param said: what it tells the others.
    :param seconds: that a forward takes in truth.
    :param loading: seconds in which it loads the whole model from its disk; fetching takes twice as long again.
    """

    site: Site
    said: Machine
    room: Room
    seconds: float
    loading: float
    runs: Span | None = None
    """the layers that its node computes"""
    speed: Speed = field(default_factory=Speed)
    near: set[str] = field(default_factory=set)
    """whom it can reach"""
    _steward: Steward = field(init=False)
    _heard: dict[str, Machine] = field(default_factory=dict)
    _gone: dict[str, float] = field(default_factory=dict)
    """when it gives up those whom it cannot reach"""
    _phases: dict[str, float] = field(default_factory=dict)
    """when in each period it hears the others, and under its own name, when it looks"""
    _life: int = 0
    _job: int = 0
    """counts loadings; only the last one goes on"""
    _looks: bool = False
    _alarm: float = inf
    """when it is woken for the change that its steward waits with"""
    _disturbed: bool = False
    _incomplete: float = inf
    """since when its group lacks layers that are ready"""

    @property
    def name(self) -> str:
        return self.said.id

    @property
    def alive(self) -> bool:
        return self.site.lan.nodes[self.name].alive

    def start(self) -> None:
        """Start with what it held last."""
        site = self.site
        self._steward, self.speed = Steward(self.name, lost=site.now), Speed()
        self.said = replace(self.said, room=None, seconds=None, ready=self.said.holds is None)
        self._heard, self._looks, self._incomplete, self.runs = {}, False, inf, None
        site.lan.take_roles(self.name, None, self.said.drafts)
        site.rewired()
        self._later(site.rng.uniform(1.0, FINDS_ROOM), self._found_room)
        self._job += 1
        self._load(self._job, False)

    def die(self, silent: bool) -> None:
        """:param silent: the power is lost, so no link is closed."""
        self._life += 1
        self.site.lan.kill(self.name, self.site.rng.choice((0, 1, 99)), silent)
        self.site.rewired()

    def _later(self, seconds: float, action: Callable[..., None], *args: Any) -> None:
        self.site.later(seconds, self._if_alive, self._life, action, args)

    def _if_alive(self, life: int, action: Callable[..., None], args: tuple[Any, ...]) -> None:
        if life == self._life and self.alive:
            action(*args)

    def _until(self, name: str, period: float, after: float = 0.0) -> float:
        """Seconds to the next turn of something that it does once a period, at least ``after``."""
        if name not in self._phases:
            self._phases[name] = self.site.rng.random()
        return after + period - (self.site.lan.now + after - self._phases[name] * period + 1e-6) % period + 1e-6

    # ------------------------------------------------------------ hearing

    def _say(self, **news: Any) -> None:
        self.said = replace(self.said, **news)
        self.wake()
        for other in self.site.computers.values():
            if self.name in other.near:
                other.listen(self)

    def listen(self, other: Computer, after: float = 0.0) -> None:
        """Hear another machine at its next turn, or miss it at the first turn ``after`` so many seconds."""
        self._gone[other.name] = self.site.lan.now + after
        self._later(self._until(other.name, HEAR, after), self._hear, other)

    def _hear(self, other: Computer) -> None:
        if other.name in self.near:
            self._heard[other.name] = other.said
        elif self.site.lan.now >= self._gone[other.name]:
            self._heard.pop(other.name, None)
        self.wake()

    # ------------------------------------------------------------ looking

    def wake(self) -> None:
        """Look at the next turn."""
        if not self._looks:
            self._looks = True
            self._later(self._until(self.name, LOOK), self._look)

    def _look(self) -> None:
        site, self._looks = self.site, False
        machines = [self.said, *self._heard.values()]
        quiet = not site.judge.asked(site.lan.now + self._until(self.name, HEAR) - HEAR)
        change = self._steward.look(machines, LAYERS, quiet, site.now)
        if change is not None:
            site.judge.changes(self, change)
            self._job += 1
            self._say(holds=None if change.share is None else change.share.layers, ready=change.share is None)
            if self.runs is None:
                self._load(self._job, change.urgent)
            else:
                self._later(site.judge.before_roles(self), self._switch, self._job, None, change.urgent)
        elif self._stuck():
            self._incomplete = min(self._incomplete, site.now)
            if site.now >= self._incomplete + ANEW:
                self._take_roles(self.runs)
            self.wake()
        else:
            self._incomplete = inf
        if self._steward.due <= site.now:
            self.wake()
        elif self._alarm != self._steward.due < inf:
            self._alarm = self._steward.due
            self._later(self._alarm - site.now, self.wake)

    def _stuck(self) -> bool:
        """Whether it is a head that has no group although all stages are ready and no other head has them."""
        lan = self.site.lan
        if lan.head(self.name) is None or lan.serves(self.name) or self.runs != self.said.holds:
            return False
        stages = [each for each in self._heard.values() if each.holds is not None and each.holds[0]]
        taken = any(lan.head(name) is not None and lan.serves(name) for name in self.near)
        return answers([self.said, *stages], LAYERS) and not taken

    # ------------------------------------------------------------ loading

    def _load(self, job: int, urgent: bool) -> None:
        holds = self.said.holds
        if holds is not None:
            seconds = self.loading * (1 if self.said.stored else 3) * (holds[1] - holds[0]) / LAYERS
            self.site.judge.loads(seconds)
            self._later(seconds, self._loaded, job, urgent)

    def _loaded(self, job: int, urgent: bool) -> None:
        if job == self._job:
            self._later(self.site.judge.before_roles(self), self._switch, job, self.said.holds, urgent)

    def _switch(self, job: int, layers: Span | None, urgent: bool) -> None:
        if job != self._job:
            return
        if not urgent and self._busy():
            self._later(LOOK, self._switch, job, layers, urgent)
            return
        self._take_roles(layers)
        if layers is None:
            self._load(job, urgent)
        else:
            self._say(ready=True, stored=self.said.stored or layers == WHOLE)

    def _take_roles(self, layers: Span | None) -> None:
        before, self.runs, self._incomplete = self.runs, layers, inf
        self.site.lan.take_roles(self.name, layers, self.said.drafts)
        self.site.judge.took_roles(self, before)

    def _busy(self) -> bool:
        """Whether a session runs through it."""
        lan = self.site.lan
        return self.site.judge.asked(lan.now) and bool(lan.nodes[self.name].machine.owners)

    # ------------------------------------------------------------ measuring

    def _found_room(self) -> None:
        self._say(room=self.room)
        self.measure_within(0.0)

    def measure_within(self, seconds: float) -> None:
        """Have it measure itself, if that is due so soon. Later measurements wait until idle time is skipped."""
        wait = self.speed.due - self.site.now
        if self.room.whole and wait <= seconds:
            self._later(max(wait, 0.0) + 1e-3, self._measure)

    def _measure(self) -> None:
        site = self.site
        if site.now < self.speed.due:
            return
        if self._busy():
            self._later(LOOK, self._measure)
            return
        # What disturbs two measurements in a row is a change of speed, and an event of its own.
        self._disturbed = not self._disturbed and site.rng.random() < DISTURBED
        factor = site.rng.uniform(1.3, 5.0) if self._disturbed else site.rng.uniform(1 - NOISE, 1 + NOISE)
        self.speed.measured(self.seconds * factor, site.now)
        if self.speed.seconds != self.said.seconds:
            site.judge.measured(self)
            self._say(seconds=self.speed.seconds)
        self.measure_within(60.0)

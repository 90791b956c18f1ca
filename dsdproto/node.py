"""One node: its role machines, and who among them owns which channel.

The driver of a node (Trio host, simulator, test) talks to a :class:`NodeMachine` alone. It reports links, messages,
timers and finished jobs, and performs the effects that come back. Links between roles of this very node never leave: a
message sent on one end of the *local link* is handed to the other end at once, with no codec in between, so that a
leader with its verifier on board follows the same protocol as one with the verifier across the room.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any, Protocol, runtime_checkable

from dsdproto import _image_transfer
from dsdproto.effects import (
    LOCAL_FAR,
    LOCAL_NEAR,
    AfterSent,
    CancelTimer,
    CloseLink,
    Compute,
    Computed,
    Deliver,
    Effect,
    Event,
    LinkDown,
    LinkUp,
    Persist,
    Received,
    Refuse,
    Send,
    SetTimer,
    Show,
    Tell,
    TimerFired,
    Unreached,
)
from dsdproto.errors import LocalError, PeerError
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import (
    Assign,
    Attach,
    Capacity,
    Detach,
    Dismiss,
    Done,
    End,
    Enlist,
    Error,
    Fetch,
    Hello,
    ModelOffer,
    Offers,
    Open,
    Release,
    Resume,
    Seat,
    Vacate,
)

OPENERS: dict[type, Role] = {
    Open: Role.LEADER,
    Resume: Role.VOTER,
    Attach: Role.DRAFTER,
    Assign: Role.VERIFIER,
    Enlist: Role.VOTER,
    Fetch: Role.VERIFIER,
    Seat: Role.STAGE,
}
"""Which role a channel belongs to, by the message that opens it."""
CLOSERS = frozenset((End, Detach, Release, Dismiss, Done, Vacate, Error))
OTHER_END = {LOCAL_NEAR: LOCAL_FAR, LOCAL_FAR: LOCAL_NEAR}


class RoleMachine(Protocol):
    def handle(self, event: Event, now: float) -> list[Effect]: ...


@runtime_checkable
class Leaving(Protocol):
    """A role whose sessions others can take over, or at least be kept from bringing more."""

    def leave(self, within: float, now: float) -> list[Effect]: ...


@dataclass(slots=True)
class NodeMachine:
    """Routes events to the roles of one node and their effects to the driver.

    Timer keys, job numbers and records that leave are ``(role, inner)``: give them back as they are.
    """

    hello: Hello
    """what this node says of itself; the local link shows it to the node's own roles"""
    roles: dict[Role, RoleMachine] = field(default_factory=dict)
    links: dict[int, LinkUp] = field(default_factory=dict)
    capacities: dict[tuple[int, int], Capacity] = field(default_factory=dict)
    """what peers said last of their load, by link and role (clause C-15)"""
    owners: dict[tuple[int, int], Role] = field(default_factory=dict)
    """which role an open channel belongs to, by link and channel"""
    _next: dict[int, int] = field(default_factory=dict)
    _jobs: set[tuple[Role, Any]] = field(default_factory=set)
    """compute jobs in flight, except the drafter's"""
    _computed_at: float = -inf
    """when the last of those ended"""
    _images: _image_transfer.ImageTransfer = field(default_factory=_image_transfer.ImageTransfer)

    def start(self, now: float) -> list[Effect]:
        """Bring up the local link. Call once, before any other event."""
        features = frozenset(int(feature) for feature in Feature)
        self._next[LOCAL_NEAR] = 1
        self._next[LOCAL_FAR] = 2
        # Only the near end shows what is on offer, or this node would count as two.
        far = replace(self.hello, models=())
        ends = (LinkUp(LOCAL_NEAR, self.hello, features, True), LinkUp(LOCAL_FAR, far, features, False))
        return self._drain(deque(ends), now)

    def channel(self, link: int) -> int:
        """A fresh channel number on ``link`` (clause CH-1): odd for the dialer, even for the acceptor."""
        if link not in self._next:
            raise LocalError(f"cannot open a channel: link {link} is not up")
        number = self._next[link]
        self._next[link] = number + 2
        return number

    def idle_seconds(self, now: float) -> float:
        """Return for how long no role other than the drafter has had a compute job."""
        return 0.0 if self._jobs else now - self._computed_at

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Take one event from the driver; returns what the driver has to do, in order."""
        return self._drain(deque((event,)), now)

    def perform(self, role: Role, effects: list[Effect], now: float) -> list[Effect]:
        """Route effects that a role's machine gave outside :meth:`handle` (a client that opens a session, say)."""
        out: list[Effect] = []
        queue: deque[Event | _Told] = deque()
        self._route(role, effects, queue, out)
        return out + self._drain(queue, now)

    def persisted(self, effect: Persist, now: float) -> list[Effect]:
        """The record of ``effect`` is stored: perform what waited for it."""
        role, _ = effect.record
        return self.perform(role, list(effect.then), now)

    def leave(self, within: float, now: float) -> list[Effect]:
        """Tell peers that this node leaves in ``within`` seconds at the latest, and take no more sessions (C-15)."""
        out: list[Effect] = []
        for role, machine in self.roles.items():
            if isinstance(machine, Leaving):
                out += self.perform(role, machine.leave(within, now), now)
        return out

    def clear_images(self) -> None:
        """Drop the cached image embeddings of all peers."""
        self._images.clear_cache()

    def declare_roles(self, roles: tuple[int, ...], now: float) -> list[Effect]:
        """Change the roles of :attr:`hello`, ascending, and tell all peers (clause RL-1).

        Add the machine of a new role afterwards. Links for which :func:`follows_role_changes` is false are closed.
        """
        self.hello = replace(self.hello, roles=roles)
        remote = [up for up in self.links.values() if not (up.link in OTHER_END or up.state or up.guest)]
        out = [Deliver(self.hello), *[self._announce(up, roles) for up in remote]]
        for link, models in ((LOCAL_NEAR, self.hello.models), (LOCAL_FAR, ())):
            out += self.handle(replace(self.links[link], peer=replace(self.hello, models=models)), now)
        return out

    def remove_role(self, role: Role, now: float) -> list[Effect]:
        """Remove a role's machine, and end its channels with an error (clause RL-2)."""
        del self.roles[role]
        error = PeerError(ErrorCode.ROLE_UNSUPPORTED, "C-9", f"this node has given up the {role.name.lower()} role")
        return self.perform(role, [Refuse(*key, error) for key, owner in self.owners.items() if owner is role], now)

    # ------------------------------------------------------------ routing

    def _drain(self, queue: deque[Event | _Told], now: float) -> list[Effect]:
        out: list[Effect] = []
        roles = self.roles
        while queue:
            event = queue.popleft()
            role: Role | None = None
            if isinstance(event, Received):  # by far the most frequent
                role = self._receiver(event, out)
                if role is not None and self._images.intercepts(event):
                    self._transfer_images(role, event, queue, out, now)
                    continue
                if type(event.message) in CLOSERS:
                    self._images.close((event.link, event.channel))
            elif isinstance(event, Computed):
                role, number = event.job
                if event.job in self._jobs:
                    self._jobs.remove(event.job)
                    self._computed_at = now
                event = Computed(number, event.result, event.error)
            elif isinstance(event, TimerFired):
                if event.key == _image_transfer.TIMER:
                    self._images.timer_fired(now)
                    self._advance_images(queue, out, now)
                    continue
                role, inner = event.key
                event = TimerFired(inner)
            elif isinstance(event, _Told):
                if event.role in roles:
                    role, event = event.role, event.event
            elif isinstance(event, LinkUp) and self._is_guest(event):
                role, event = Role.LEADER, _as_guest(event)
                self._follow(event)
            elif isinstance(event, Unreached) or self._follow(event):
                role = Role.VERIFIER if Role.VERIFIER in roles else None
            else:
                if isinstance(event, LinkUp):
                    out += self._catch_up(event)
                for each, machine in roles.items():
                    self._route(each, machine.handle(event, now), queue, out)
            if role in roles:  # A role may have been given up while its timer was set.
                self._route(role, roles[role].handle(event, now), queue, out)
        return out

    def _transfer_images(
        self, role: Role, event: Received, queue: deque[Event | _Told], out: list[Effect], now: float
    ) -> None:
        """Handle a message that carries image rows, or has to wait for them."""
        key = (event.link, event.channel)
        try:
            if type(event.message) in CLOSERS:
                self._images.close(key)
            else:
                self._images.receive(event, now, self.links[event.link].features)
        except PeerError as error:
            if key not in self._images.downloads and type(event.message) not in OPENERS:
                queue.append(_Told(role, Received(*key, error.reply)))  # The role knows this channel.
            self._route(role, [Refuse(*key, error)], queue, out)
        self._advance_images(queue, out, now)

    def _advance_images(self, queue: deque[Event | _Told], out: list[Effect], now: float) -> None:
        queue.extend(self._images.advance(now))
        for effect in self._images.taken():
            if isinstance(effect, Send | Refuse):
                self._route(self.owners[effect.link, effect.channel], [effect], queue, out)
            else:
                out.append(effect)

    def _is_guest(self, event: LinkUp) -> bool:
        """A link that came up as a guest's stays one when its models change."""
        return self.links.get(event.link, event).guest

    def _follow(self, event: LinkUp | LinkDown) -> bool:
        """Keep the books of a link that came or went; returns whether it is one of the state plane."""
        if isinstance(event, LinkUp):
            self.links[event.link] = event
            self._next.setdefault(event.link, 1 if event.dialer else 2)
            return event.state
        link = self.links.pop(event.link, None)
        self._next.pop(event.link, None)
        self._images.link_down(event.link)
        for books in (self.owners, self.capacities):
            for key in [key for key in books if key[0] == event.link]:
                del books[key]  # type: ignore[attr-defined]
        return link is not None and link.state

    def _receiver(self, event: Received, out: list[Effect]) -> Role | None:
        """Whose channel it is; None: a channel that was closed from this side while the message was on its way (CH-4),
        or one that nobody here can serve."""
        key, kind = (event.link, event.channel), type(event.message)
        if kind is Capacity:
            if self._from_guest(event):
                return None
            self.capacities[event.link, event.message.role] = event.message
            reader = Role.VERIFIER if event.message.role == Role.STAGE else Role.LEADER
            return reader if reader in self.roles else None
        owner = self.owners.get(key)
        if owner is None:
            owner = OPENERS.get(kind)
            if owner is None:
                return None
            if self._from_guest(event):
                text = "a guest (a peer from outside the cluster) only drafts, and may not open a channel"
                error = PeerError(ErrorCode.ROLE_UNSUPPORTED, "C-9", text)
                out.append(Refuse(event.link, event.channel, error))
                return None
            if owner is Role.STAGE and owner not in self.roles and Role.VERIFIER in self.roles:
                owner = Role.VERIFIER  # clause PF-6
            if owner not in self.roles:
                error = PeerError(ErrorCode.ROLE_UNSUPPORTED, "C-9", f"this node has no {owner.name.lower()} role")
                out.append(Refuse(event.link, event.channel, error))
                return None
            self.owners[key] = owner
        elif kind in CLOSERS:
            del self.owners[key]
        return owner

    def _from_guest(self, event: Received) -> bool:
        return event.link in self.links and self.links[event.link].guest

    def _route(self, role: Role, effects: list[Effect], queue: deque[Event | _Told], out: list[Effect]) -> None:
        for effect in effects:
            # Most effects are sends: a match would try one class after the other, and take each apart.
            if type(effect) is Send:
                link, kind = effect.link, type(effect.message)
                if kind in OPENERS:
                    self.owners[(link, effect.channel)] = role
                    if kind in _image_transfer.WITH_ROWS and effect.message.contract.images:
                        self._images.offer((link, effect.channel), effect.message.contract.images)
                elif kind in CLOSERS:
                    self.owners.pop((link, effect.channel), None)
                    self._images.close((link, effect.channel))
                other_end = OTHER_END.get(link)
                if other_end is not None:
                    queue.append(Received(other_end, effect.channel, effect.message))
                elif link in self.links:
                    out.append(effect)
                continue
            match effect:
                case Refuse(link, channel, error):
                    self._images.close((link, channel))
                    self.owners.pop((link, channel), None)
                    if link in OTHER_END:
                        queue.append(Received(OTHER_END[link], channel, error.reply))
                    elif link in self.links:
                        out.append(effect)
                case SetTimer(key, at):
                    out.append(SetTimer((role, key), at))
                case CancelTimer(key):
                    out.append(CancelTimer((role, key)))
                case AfterSent(link, key, channel):
                    out.append(AfterSent(link, (role, key), channel))
                case Compute(job, work, beside):
                    if role != Role.DRAFTER:
                        self._jobs.add((role, job))
                    out.append(Compute((role, job), work, beside))
                case Persist(record, then):
                    out.append(Persist((role, record), then))
                case Tell(receiver, event):
                    queue.append(_Told(receiver, event))
                case Show(models):
                    self._show(role, models, queue, out)
                case _:
                    out.append(effect)

    def _show(self, role: Role, models: tuple[ModelOffer, ...], queue: deque[Event | _Told], out: list[Effect]) -> None:
        """Have everybody know what a role offers now; the driver gets the HELLO for links to come (clause C-18)."""
        others = tuple([offer for offer in self.hello.models if offer.role != role])
        self.hello = replace(self.hello, models=(*others, *models))
        out.append(Deliver(self.hello))
        for link, up in self.links.items():
            if link == LOCAL_NEAR:
                queue.append(replace(up, peer=self.hello))
            elif link != LOCAL_FAR and not up.state and not up.guest:
                out.append(self._announce(up))

    def _announce(self, up: LinkUp, roles: tuple[int, ...] | None = None) -> Effect:
        """Tell a peer this node's models and new ``roles``, or else make it reconnect (clauses C-18, RL-1)."""
        if roles is not None and not follows_role_changes(up):
            return CloseLink(up.link, "this node is changing roles")
        if Feature.LAYERS not in up.features:
            return CloseLink(up.link, "this node's models have changed")
        return Send(up.link, 0, Offers(models=self.hello.models, roles=roles))

    def _catch_up(self, up: LinkUp) -> list[Effect]:
        """Announce what has changed during a link's handshake."""
        own, now = up.own, self.hello
        if own is None or up.state or (own.roles, own.models) == (now.roles, now.models):
            return []
        return [self._announce(up, None if own.roles == now.roles else now.roles)]


def follows_role_changes(up: LinkUp) -> bool:
    """Return whether a link stays open when this node's roles change."""
    return up.state or up.guest or (Feature.ROLE_CHANGES in up.features and Feature.LAYERS in up.features)


def _as_guest(event: LinkUp) -> LinkUp:
    """A guest drafts and does nothing else, whatever it says of itself (clause G-3)."""
    models = tuple([offer for offer in event.peer.models if offer.role == Role.DRAFTER])
    return replace(event, peer=replace(event.peer, roles=(int(Role.DRAFTER),), models=models), guest=True)


@dataclass(frozen=True, slots=True)
class _Told:
    """What one role tells another, waiting for its turn."""

    role: Role
    event: Any

"""Serve several target models from one node's verifier role. Leaders see one verifier with several model offers.

Each model has its own :class:`Verifier`. This module routes events and effects to and from these members.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any

from dsdproto.effects import (
    AfterSent,
    CancelTimer,
    CloseLink,
    Compute,
    Computed,
    Effect,
    Event,
    Key,
    LinkDown,
    LinkUp,
    Reach,
    Received,
    Refuse,
    Send,
    SetTimer,
    Show,
    TimerFired,
    Unreached,
)
from dsdproto.errors import PeerError
from dsdproto.node import CLOSERS, OPENERS
from dsdproto.policy.fair_share import RecentUse
from dsdproto.registry import ErrorCode
from dsdproto.roles.head import Head
from dsdproto.roles.verifier import Verifier
from dsdproto.state._disk import DiskWork
from dsdproto.wire.messages import Assign, Capacity, ModelOffer, Seat, Vacate


@dataclass(frozen=True, slots=True)
class MemberTag:
    """Wrapper that tags a timer key, job id or work item with the number of the member that owns it."""

    member: int
    inner: Any


@dataclass(slots=True)
class Verifiers:
    """Multiplexer with the ``handle(event, now) -> effects`` interface of a single verifier.

    Only the oldest member sends CAPACITY and uses the state plane (KV cache transfers). Each member numbers its own
    state channels, so two members would collide. The other members prefill a session instead of downloading its state.

    :param links: the node's live table of connected links (``NodeMachine.links``).
    """

    links: dict[int, LinkUp]
    members: dict[int, Verifier] = field(default_factory=dict)
    """verifiers by member number. Member 0's keys have no :class:`MemberTag`, so it may have run alone before"""
    offers: dict[int, tuple[ModelOffer, ...]] = field(default_factory=dict)
    _owners: dict[Key, int] = field(default_factory=dict)
    """member number by (link, channel)"""
    _count: int = 0
    _use: RecentUse | None = None
    """shared by all members, and kept when they are unloaded"""

    def add(self, verifier: Verifier, offers: tuple[ModelOffer, ...], now: float) -> tuple[int, list[Effect]]:
        """Add a verifier and return its member number and the effects. ``offers``: the models to announce for it."""
        first = next(iter(self.members.values()), verifier)
        self._use = verifier.queue.admission.use = self._use or first.queue.admission.use
        self._count += 1
        number = self._count
        self.members[number], self.offers[number] = verifier, offers
        effects: list[Effect] = [self._announce()]
        for link in self.links.values():
            if not link.state:
                effects += self._dispatch(number, link, now)
        return number, effects

    def remove(self, number: int) -> list[Effect]:
        """Remove a member. Its sessions end with an error, and its pipeline stages are released."""
        state_links = [link for link, up in self.links.items() if up.state and number == self._oldest]
        member = self.members.pop(number)
        del self.offers[number]
        self._owners = {key: owner for key, owner in self._owners.items() if owner != number}
        error = _unloaded_error(member.config.offer.name)
        effects: list[Effect] = [Refuse(*key, error) for key in member.sessions]
        # End every pipeline stage reservation that the member holds or has granted.
        effects += [Send(*key, Vacate()) for key in (member.group.seats if isinstance(member, Head) else ())]
        effects += [Send(*key, Vacate()) for key in (*member.pipeline.seats, *member.assistant.seats)]
        return [self._announce(), *effects, *(CloseLink(link, error.text) for link in state_links)]

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Process one event and return its effects. ``now`` is in seconds."""
        match event:
            case TimerFired(key=MemberTag(member, inner)):
                return self._dispatch(member, TimerFired(inner), now)
            case Computed(job=MemberTag(member, inner)):
                return self._dispatch(member, replace(event, job=inner), now)
            case TimerFired() | Computed():
                return self._dispatch(0, event, now)
            case Received(link, channel, Assign() as assign) if not self.members:
                return [Refuse(link, channel, _unloaded_error(assign.contract.model))]
            case Received(link, channel, Seat() as seat) if not self.members:
                return [Refuse(link, channel, _unloaded_error(seat.model))]
            case Received() if not isinstance(event.message, Capacity):
                return self._dispatch(self._receiver(event), event, now)
            case LinkUp(state=True) | Unreached():
                return self._dispatch(self._oldest, event, now)
            case LinkDown():
                self._owners = {key: owner for key, owner in self._owners.items() if key[0] != event.link}
        return [effect for number in self.members for effect in self._dispatch(number, event, now)]

    def leave(self, within: float, now: float) -> list[Effect]:
        """Start draining all members, for a shutdown in ``within`` seconds."""
        return [
            effect for n, each in self.members.items() for effect in self._translate(n, each.leave(within, now), now)
        ]

    def pause(self, model: str | None, now: float) -> list[Effect]:
        """Pause the member that has this model, and resume the others. See :meth:`Verifier.pause`."""
        effects: list[Effect] = []
        for number, each in self.members.items():
            if (is_paused := each.config.offer.name == model) != each.queue.admission.is_paused:
                effects += self._translate(number, each.pause(is_paused, now), now)
        return effects

    def clear_cache(self, clients: Collection[bytes], now: float) -> list[Effect]:
        """See :meth:`Verifier.clear_cache`."""
        members = self.members.items()
        return [effect for n, each in members for effect in self._translate(n, each.clear_cache(clients, now), now)]

    @property
    def _oldest(self) -> int:
        return next(iter(self.members), 0)

    def _announce(self) -> Show:
        return Show(tuple(offer for offers in self.offers.values() for offer in offers))

    def _receiver(self, event: Received) -> int:
        """Return the member that a message is for. ASSIGN and SEAT bind their channel to a member by model name."""
        key, message = (event.link, event.channel), event.message
        if isinstance(message, Assign) and key not in self._owners:
            self._owners[key] = self._member_for(message)
        elif isinstance(message, Seat):
            named = (number for number, member in self.members.items() if member.config.offer.name == message.model)
            self._owners[key] = next(named, self._oldest)
        owner = self._owners.pop(key, None) if type(message) in CLOSERS else self._owners.get(key)
        if owner is not None:
            return owner
        return 0 if 0 in self.members else self._oldest

    def _member_for(self, assign: Assign) -> int:
        """Return the member that has the requested model, or else the oldest, which will send the refusal."""
        contract = assign.contract
        name = assign.model or contract.model
        for number, member in self.members.items():
            offer = member.config.offer
            if name in ("", offer.name) and offer.vocabulary_digest == contract.vocabulary_digest:
                return number
        return self._oldest

    def _dispatch(self, number: int, event: Event, now: float) -> list[Effect]:
        member = self.members.get(number)
        return [] if member is None else self._translate(number, member.handle(event, now), now)

    def _translate(self, number: int, effects: Iterable[Effect], now: float) -> list[Effect]:
        """Translate a member's effects into effects of the whole role, and track which member owns each channel."""

        def tag(inner: Hashable) -> Any:
            return MemberTag(number, inner) if number else inner

        out: list[Effect] = []
        for effect in effects:
            match effect:
                case Send(message=Capacity()) if number != self._oldest:
                    continue
                case Send(link, channel, message) if type(message) in OPENERS:
                    self._owners[link, channel] = number
                case Send(link, channel, message) if type(message) in CLOSERS:
                    self._owners.pop((link, channel), None)
                case Refuse(link, channel):
                    self._owners.pop((link, channel), None)
                case Reach(node_id) if number != self._oldest:
                    out += self._dispatch(number, Unreached(node_id), now)
                    continue
                case SetTimer() | CancelTimer() | AfterSent():
                    effect = replace(effect, key=tag(effect.key))
                case Compute(job, work):
                    effect = replace(effect, job=tag(job), work=work if isinstance(work, DiskWork) else tag(work))
                case Show(models):
                    self.offers[number] = models
                    effect = self._announce()
            out.append(effect)
        return out


def _unloaded_error(model: str) -> PeerError:
    return PeerError(ErrorCode.MODEL_UNAVAILABLE, "S-5", f"this node has unloaded {model!r}")

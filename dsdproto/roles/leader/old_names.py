"""Backward-compatible aliases for the leader's attributes and methods of earlier releases.

Those had a separate dictionary for each peer field and each role. The aliases derive them from the two current tables:
one with the measurements of each connected peer, and one with the role and session of each channel.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping
from typing import Any

from dsdproto.effects import Effect, Key, LinkUp
from dsdproto.policy._draft_speedup import Pace
from dsdproto.policy._drafter_backoff import MarginalGain
from dsdproto.policy.cost import CostModel
from dsdproto.policy.shared_prefixes import SharedPrefixes
from dsdproto.registry import DismissReason, Role
from dsdproto.roles.leader import ending
from dsdproto.roles.leader._worker_selection import choose_verifier
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.session import Session, TargetInfo
from dsdproto.roles.leader.state import LeaderState
from dsdproto.wire.messages import Capacity


class Column(MutableMapping[int, Any]):
    """Writable view of one :class:`Peer` field, keyed by link. Links where the field is None are omitted."""

    def __init__(self, links: dict[int, Peer], name: str) -> None:
        self._links, self._name = links, name

    def __getitem__(self, link: int) -> Any:
        value = getattr(self._links[link], self._name)
        if value is None:
            raise KeyError(link)
        return value

    def __setitem__(self, link: int, value: Any) -> None:
        setattr(self._links[link], self._name, value)

    def __delitem__(self, link: int) -> None:
        self[link]
        setattr(self._links[link], self._name, None)

    def __iter__(self) -> Iterator[int]:
        return iter([link for link, each in self._links.items() if getattr(each, self._name) is not None])

    def __len__(self) -> int:
        return sum(1 for _ in self)


class OldNames(LeaderState):
    """Compatibility aliases. New code should use :attr:`links`, :attr:`seats` and :attr:`shared_prefixes`."""

    __slots__ = ()

    @property
    def peers(self) -> MutableMapping[int, LinkUp]:
        return Column(self.links, "up")

    @property
    def costs(self) -> MutableMapping[int, CostModel]:
        """By link, that verifier's forward pass times."""
        return Column(self.links, "cost")

    @property
    def paces(self) -> MutableMapping[int, Pace]:
        """By link, the estimate of whether drafting speeds up that verifier."""
        return Column(self.links, "pace")

    @property
    def worths(self) -> MutableMapping[int, MarginalGain]:
        """By link, whether that drafter is paused (``resting``). The leader fills in no other field."""
        return Column(self.links, "worth")

    @property
    def loads(self) -> MutableMapping[int, Capacity]:
        return Column(self.links, "load")

    @property
    def drafting(self) -> MutableMapping[int, str]:
        """By link, that drafter's model, if it differs from the one in its HELLO."""
        return Column(self.links, "drafts_with")

    @property
    def by_voter(self) -> dict[Key, Session]:
        return self._sessions_by_channel(Role.VOTER)

    @property
    def by_drafter(self) -> dict[Key, Session]:
        return self._sessions_by_channel(Role.DRAFTER)

    @property
    def by_verifier(self) -> dict[Key, Session]:
        return {
            key: session
            for key, session in self._sessions_by_channel(Role.VERIFIER).items()
            if key not in session.followers
        }

    @property
    def by_follower(self) -> dict[Key, Session]:
        """Sessions by the channels of their standby verifiers."""
        return {
            key: session
            for key, session in self._sessions_by_channel(Role.VERIFIER).items()
            if key in session.followers
        }

    @property
    def fronts(self) -> SharedPrefixes:
        """The index of the prefixes that each verifier has cached."""
        return self.shared_prefixes

    @fronts.setter
    def fronts(self, known: SharedPrefixes) -> None:
        self.shared_prefixes = known

    def choose_verifier(self, session: Session, any_profile: bool = False) -> tuple[int, TargetInfo]:
        return choose_verifier(self, session, any_profile)

    def drop(self, session: Session, effects: list[Effect], reason: DismissReason = DismissReason.RESIGNED) -> None:
        ending.drop(self, session, reason)
        effects += self.taken()

    def ended(self, session: Session, effects: list[Effect]) -> None:
        """End a replicated session whose final block is committed, and append the resulting effects."""
        ending.ended(self, session)
        effects += self.taken()

    def _sessions_by_channel(self, role: Role) -> dict[Key, Session]:
        return {key: owner.session for key, owner in self.seats.items() if owner.role is role}

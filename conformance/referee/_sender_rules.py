"""The base class for the rules that each sender must keep on one channel, whatever happens on other channels.

These rules need only the channel's own messages. So they still apply after a mock peer has broken a rule on purpose,
which suspends the other checks of its session. Each plane has a subclass.
"""

from __future__ import annotations

from typing import Any, Self

from conformance._formatting import name_of
from conformance.referee.history import Broken, Observation, Party
from dsdproto.channels import OPENING
from dsdproto.registry import Feature
from dsdproto.wire import messages as m
from dsdproto.wire.schema import SPECS


class SenderRules:
    """Follows both sides of one channel, from its opening message. Methods raise Broken.

    Rules under ``if told.by.judged`` spare mock peers, whose scripts may skip them without confusing a node.
    """

    def __init__(self, told: Observation) -> None:
        self.opening: Any = told.message
        self.opener, self.answerer = told.by, told.to
        self.link = told.link
        self.offenders: set[Party] = set()
        """The parties that have broken a rule. Their later messages are followed, but not reported."""

    @classmethod
    def of(cls, told: Observation) -> Self:
        """Return the rules of the channel that this message opens."""
        rules = told.link.rules.get(told.channel)
        return rules if isinstance(rules, cls) else cls(told)

    def check_opening(self, told: Observation) -> None:
        """Check the message that opens the channel."""

    def check(self, told: Observation) -> None:
        """Check that the sender may send a later message on this plane, and then follow and check its content."""
        kind = type(told.message)
        if kind is m.Error:
            return
        plane, spec = OPENING[type(self.opening)], SPECS[kind]
        role = plane.opener if told.by is self.opener else plane.answerer
        if role not in spec.senders or (told.by.judged and spec.plane not in (plane.name, "images", "connection")):
            problem = f"a {role.name.lower()} must not send {name_of(kind)} on a {plane.name} channel"
            raise Broken("CH-6", told.by, problem)
        if told.by.judged and kind in OPENING:
            raise Broken("CH-2", told.by, f"{name_of(kind)} on a channel that was opened before")
        self.take(told)

    def take(self, told: Observation) -> None:
        """Follow and check a message of either side."""
        raise NotImplementedError


def negotiated(told: Observation, feature: Feature) -> bool:
    return all(party.hello is not None and feature in party.hello.features for party in (told.by, told.to))


def parents_of(message: m.Propose | m.Verify) -> tuple[int, ...]:
    return tuple(range(len(message.tokens)) if message.parents is None else message.parents)


def has_equal_siblings(message: m.Propose | m.Verify) -> bool:
    return len(set(zip(parents_of(message), message.tokens))) != len(message.tokens)

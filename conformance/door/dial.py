"""The door of nodes that already run: an address, and the certificates that the suite issued for them.

``dsdp-conformance issue DIR`` makes authority and testee's identity (:mod:`conformance.reach.pki`), the operator starts
the node with them, and the suite dials it as often as it likes, each time as another neighbour.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any

import trio

from conformance.case import FIRST_STAGE, Case, Rung
from conformance.live._kit.harness import HELLO_SECONDS, Site, ask, live_trial
from conformance.reach.dial import (
    CONNECT_SECONDS,
    RETRY_SECONDS,
    AddressError,
    Dial,
    Refused,
    Unreachable,
    parse_address,
    why,
    written,
)
from conformance.testee import About
from conformance.trial import Trial
from conformance.verdict import Conclusion, Skipped, Unsupported
from dsdproto.registry import Feature, Role
from dsdproto.wire.messages import Hello

__all__ = [
    "CONNECT_SECONDS",
    "RETRY_SECONDS",
    "AddressError",
    "Dial",
    "DialDoor",
    "Refused",
    "Unreachable",
    "parse_address",
    "why",
    "written",
]


class DialDoor:
    """The door of ``--dial HOST:PORT --role ROLE``: rung 3 only, and of that the cases of the roles under test.

    :param roles: under test; empty: those that the testee's HELLO names.
    :param listen: addresses of the suite that the testee was told to dial, for the cases in which it does.
    :param patience: factor on the time for the testee's first words, which is never made shorter.
    """

    def __init__(
        self, dial: Dial, roles: tuple[Role, ...] = (), listen: tuple[tuple[str, int], ...] = (), patience: float = 1.0
    ) -> None:
        self.dial = dial
        self.roles = roles
        self.listen = listen
        self.patience = max(1.0, patience)
        self._site: Site | None = None

    def __enter__(self) -> DialDoor:
        """Asks the testee who it is. Raises :class:`Unreachable`, :class:`Refused`."""
        self._site = Site(self.dial, trio.run(ask, self.dial, HELLO_SECONDS * self.patience), listen=self.listen)
        return self

    def __exit__(self, *error: object) -> None:
        """What a case opened was closed with the case; the node itself is its operator's."""

    @property
    def hello(self) -> Hello:
        assert self._site is not None
        return self._site.hello

    def about(self) -> About:
        name, _, version = self.hello.agent.partition("/")
        known = [Role(role).name.lower() for role in self.hello.roles if role in Role._value2member_map_]
        asked = "".join(f" --role {role.name.lower()}" for role in self.roles)
        asked += "".join(f" --listen {written(*place)}" for place in self.listen)
        features = tuple(Feature(f).name for f in self.hello.features if f in Feature._value2member_map_)
        return About(name or "unnamed", version, f"--dial {self.dial.address}{asked}", tuple(known), features)

    def lacks(self, case: Case) -> Conclusion | None:
        if case.rung is not Rung.LIVE:
            return Skipped(f"level {int(case.rung)} needs --exec")
        if case.role is None:
            return Unsupported(f"the case needs {', '.join(case.needs)}")
        if self.roles and case.role not in self.roles:
            return Skipped(f"the case is for another role than {', '.join(role.name.lower() for role in self.roles)}")
        if case.role not in self.hello.roles:
            return Unsupported(f"HELLO does not announce the role {case.role.name.lower()}")
        for need in case.needs:
            if need == "peers":
                if not self.listen:
                    return Skipped("the case needs a node that dials the suite: pass --listen HOST:PORT")
                continue
            if need == FIRST_STAGE:
                if not any(offer.layers and offer.layers[0] == 0 for offer in self.hello.models):
                    return Skipped("the case needs a stage whose layers begin at 0")
                continue
            if need in Feature.__members__ and Feature[need] not in self.hello.features:
                return Unsupported(f"HELLO does not announce the feature {need}")
            if need not in Feature.__members__:
                return Skipped(f"the case needs {need!r}, which is not available with --dial")
        return None

    def trial(self, trial: Trial) -> AbstractContextManager[Any]:
        raise Skipped("levels 1 and 2 need --exec: they cannot run over --dial")

    def live_trial(self, trial: Trial) -> AbstractAsyncContextManager[Any]:
        return live_trial(trial, self._site)

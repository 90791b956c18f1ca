"""Decorators that register live cases: for one role, for every role, and again after a recovery."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from enum import StrEnum
from functools import partial
from typing import Any

from conformance.case import CASES, CheckFunction, Level, case
from conformance.case import Rung as SuiteLevel
from dsdproto.registry import Role

TESTED_ROLES = tuple(role for role in Role if role is not Role.STAGE)
"""A stage is asked for what is its own: its connections are those of a node with other roles besides."""
NODE_DIALS = ("peers",)
"""The testee has to dial."""
VOTING: dict[str, Any] = {"timeout": 180.0, "serial": "voters"}
"""These cases wait for each other: who votes cannot be kept apart."""


def every_role(
    name: str,
    title: str,
    *clauses: str,
    bracket: bool = False,
    timeout: float = 60.0,
    but: tuple[Role, ...] = (),
    needs: tuple[str, ...] = (),
    waits: float = 0.0,
    level: Level | None = None,
    revision: int = 1,
    since: str = "",
) -> Callable[[CheckFunction], CheckFunction]:
    """Registers `ROLE-link/NAME` for each role, those in ``but`` excepted."""

    def register(check: CheckFunction) -> CheckFunction:
        for role in TESTED_ROLES:
            if role not in but:
                case_id = f"{role.name.lower()}-link/{name}"
                case(
                    case_id,
                    title,
                    clauses=clauses,
                    rung=SuiteLevel.LIVE,
                    role=role,
                    bracket=bracket,
                    timeout=timeout,
                    needs=needs,
                    waits=waits,
                    level=level,
                    revision=revision,
                    since=since,
                )(check)
        return check

    return register


def link_case(
    name: str, title: str, *clauses: str, roles: tuple[Role, ...] = (Role.VERIFIER,), **how: Any
) -> Callable[[CheckFunction], CheckFunction]:
    """As :func:`every_role`, for ``roles`` alone: the fine points of a connection are not asked five times."""
    return every_role(name, title, *clauses, but=tuple(role for role in TESTED_ROLES if role not in roles), **how)


class Recovery(StrEnum):
    RESUME = "resume"
    """The client continues its stream at a voter (Q-53)."""
    REASSIGNMENT = "reassignment"
    """A running session gets a new channel to a verifier, drafter, stage or voter (L-4, Q-33)."""
    TAKEOVER = "takeover"
    """The leader of a later view continues the session (Q-41)."""
    RESTART = "restart"
    """The node is killed, and continues from its store (Q-61). This needs a node of the case's own."""


def repeat_after(case_id: str, *recoveries: Recovery) -> None:
    """Register `CASE_ID-after-RECOVERY` for each recovery. The case's function receives it as ``after``."""
    base = CASES[case_id]
    check: Callable[..., Any] = base.check
    for recovery in recoveries:
        variant = replace(
            base,
            id=f"{case_id}-after-{recovery}",
            title=f"{base.title} (after a {recovery})",
            check=partial(check, after=recovery),
            since="draft-6",
        )
        if recovery is not Recovery.REASSIGNMENT and base.document == "core":
            variant = replace(variant, extension="quorum")
        if recovery is Recovery.TAKEOVER and base.role is Role.LEADER:
            # The leader would enlist this case's voters for the sessions of other cases.
            variant = replace(variant, serial="voters", timeout=180.0)
        CASES.add(variant)


def live_case(case_id: str, title: str, *clauses: str, **more: Any) -> Callable[[CheckFunction], CheckFunction]:
    """Register a test case that runs against a live node (suite level 3), in the role that its id begins with."""
    role = Role[case_id.partition("/")[0].upper()]
    return case(case_id, title, clauses=clauses, rung=SuiteLevel.LIVE, role=role, **more)

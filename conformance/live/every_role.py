"""Cases of the connection plane hold for every role: one check, one case for each role under test."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from conformance.case import CheckFunction, Level, Rung, case
from dsdproto.registry import Role

EVERY = tuple(role for role in Role if role is not Role.STAGE)
"""A stage is asked for what is its own: its connections are those of a node with other roles besides."""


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
        for role in EVERY:
            if role not in but:
                case_id = f"{role.name.lower()}-link/{name}"
                case(
                    case_id,
                    title,
                    clauses=clauses,
                    rung=Rung.LIVE,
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
    return every_role(name, title, *clauses, but=tuple(role for role in EVERY if role not in roles), **how)

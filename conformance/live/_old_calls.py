"""Released functions that registered live cases, in terms of their successors. See :mod:`._old_modules`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from conformance.case import CheckFunction
from conformance.live._kit.lies import refuse_verdict
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import Recovery, live_case
from dsdproto.registry import ErrorCode

Act = Lie = Make = Spoil = Callable[..., Any]


def _role_case(
    role: str, name: str, title: str, *clauses: str, **more: Any
) -> Callable[[CheckFunction], CheckFunction]:
    return live_case(f"{role}/{name}", title, *clauses, **more)


client_case, drafter_case, leader_case, verifier_case, voter_case = (
    partial(_role_case, role) for role in ("client", "drafter", "leader", "verifier", "voter")
)


def lying_verifier(
    name: str,
    title: str,
    clause: str,
    lie: Callable[..., Any],
    *codes: ErrorCode,
    more: tuple[str, ...] = (),
    needs: tuple[str, ...] = (),
    **scene: Any,
) -> None:
    """Register `leader/verdict-NAME`, in which a leader must refuse the verdict that ``lie`` returns."""
    row = Refusal(name, title, " ".join((clause, *more)), lie, *codes, **scene)
    repeat = [Recovery.REASSIGNMENT, *([] if scene else [Recovery.TAKEOVER])]
    also = "L-4 L-9 S-17"
    refusals(refuse_verdict, "leader/verdict-", also=also, needs=needs, bracket=True, repeat=repeat, rows=[row])

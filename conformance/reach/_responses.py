"""Validates responses to `start` and `stop`, so that a malformed one fails the case instead of crashing the suite."""

from __future__ import annotations

from typing import Any

from conformance.reach.dial import AddressError, parse_address
from conformance.verdict import DOOR, Failed


def parse_start_response(answer: dict[str, Any], who: str) -> tuple[str, tuple[str, int]]:
    """Return the name and the address of a node from the `ok` of `start`. Raises Failed."""
    name, address = answer.get("node"), answer.get("address")
    try:
        place = parse_address(address if isinstance(address, str) else "")
    except AddressError:
        raise Failed(DOOR, f"start of {who} gave no address", "`address` as HOST:PORT", answer) from None
    if not isinstance(name, str):
        raise Failed(DOOR, f"start of {who} gave no node name to use in `stop`", "`node` as a string", answer)
    return name, place


def outcomes_of(answer: dict[str, Any]) -> list[dict[str, Any]]:
    """Return a client's sessions from the `ok` of `stop`. Raises Failed."""
    outcomes = answer.get("sessions")
    if not isinstance(outcomes, list) or not all(map(_is_outcome, outcomes)):
        problem = "the answer to the stop of a client must list the outcomes of the client's sessions"
        raise Failed(DOOR, problem, "`sessions` as a list of outcomes", answer)
    return outcomes


def _is_outcome(value: object) -> bool:
    return (
        isinstance(value, dict)
        and isinstance(value.get("tokens", []), list)
        and isinstance(value.get("session", ""), str)
    )

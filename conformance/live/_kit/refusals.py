"""The table form for cases of invalid input: one script plays the situation, and each row is one case."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

from conformance.case import declared_at, declaring_line
from conformance.live._kit.register import live_case, repeat_after
from conformance.live._kit.sessions import Session
from dsdproto.registry import ErrorCode

_CASE_OPTIONS = ("bracket", "but", "level", "needs", "quote", "revision", "serial", "since", "timeout")


class Refusal:
    """One row of a table.

    :param clauses: separated by spaces. The first is the rule that the invalid input breaks.
    :param invalid: the input, or a function that makes it, as the table's script expects it.
    :param codes: the ERROR codes with which the node may refuse it.
    :param options: override those of the table.
    """

    def __init__(self, name: str, title: str, clauses: str, invalid: Any, *codes: ErrorCode, **options: Any) -> None:
        self.name = name
        self.title = title
        self.clauses = clauses.split()
        self.clause = self.clauses[0]
        self.invalid = invalid
        self.codes = codes
        self.options = options
        self.source = declaring_line()


def refusals(
    script: Callable[..., Awaitable[None]],
    prefix: str,
    *,
    rows: Iterable[Refusal],
    also: str = "",
    title: str = "{title}",
    register: Callable[..., Any] = live_case,
    **options: Any,
) -> None:
    """Register one case for each row, which runs ``script(t, row=row)``.

    :param prefix: precedes each row's name in what ``register`` gets.
    :param also: the clauses that every row tests besides its own.
    :param title: a template, which may use the row's attributes.
    :param options: those of :func:`conformance.case.case`, and `repeat`, the recoveries for :func:`repeat_after`.
        Any others are passed to the script.
    """
    for row in rows:
        for_script = options | row.options
        for_case = {key: for_script.pop(key) for key in _CASE_OPTIONS if key in for_script}
        recoveries = for_script.pop("repeat", ())
        name, clauses = prefix + row.name, (*row.clauses, *also.split())
        with declared_at(row.source):
            register(name, title.format_map(vars(row)), *clauses, **for_case)(partial(script, row=row, **for_script))
        if recoveries:
            repeat_after(name, *recoveries)


def in_contract(item: dict[int, Any], key: int, value: Any) -> None:
    """Set a field of the contract in the CBOR map of an OPEN, ATTACH or ASSIGN."""
    item[2] = dict(sorted({**item[2], key: value}.items()))


def invalid_token(session: Session) -> bytes:
    """Return the token string of the first id outside the session's vocabulary."""
    return session.contract.vocabulary_size.to_bytes(3, "big")

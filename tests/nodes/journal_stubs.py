"""Stub records for journal tests. Child processes import this module, so it avoids pytest and Hypothesis."""

from __future__ import annotations

from pathlib import Path

from dsdproto.registry import Role
from dsdproto.wire.schema import bstr, record, tokens, uint
from reference_nodes.votes.journal_sqlite import SqliteJournal

NODE = bytes(range(32))


@record
class Noted:
    """A stub for a voter's record."""

    session: bytes = bstr(1, size=16)
    number: int = uint(2)
    tokens: tuple[int, ...] = tokens(3, max_items=1000)


@record
class Gone:
    """A tombstone for a forgotten session."""

    session: bytes = bstr(1, size=16)


def session(number: int) -> bytes:
    return number.to_bytes(16, "big")


def noted(number: int, of: int = 1, size: int = 3) -> Noted:
    """Return record ``number`` of session ``of``, with ``size`` tokens."""
    return Noted(session=session(of), number=number, tokens=tuple(range(size)))


def open_journal(path: Path, **more: object) -> SqliteJournal:
    return SqliteJournal(path, NODE, [Noted], Gone, **more)  # type: ignore[arg-type]


def append(journal: SqliteJournal, *records: object) -> None:
    journal.append([(Role.VOTER, record) for record in records])

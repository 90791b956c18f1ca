"""Data types for bugs injected into the examples, and the selection of the held-out half."""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass

SEED = 32


@dataclass(frozen=True)
class Edit:
    """A replacement of ``old``, which must occur exactly once in a file of the example, by ``new``."""

    file: str
    old: str
    new: str

    def applied(self, source: str) -> str:
        """Return the edited source. Raise ValueError unless ``old`` occurs exactly once."""
        found = source.count(self.old)
        if found != 1:
            raise ValueError(f"cannot patch {self.file}: {self.old.strip()!r} occurs {found} times, not once")
        return source.replace(self.old, self.new)


@dataclass(frozen=True)
class Planted:
    """A bug injected into the Go or Node.js example.

    :param name: permanent, `go-words-with-dashes` or `node-words-with-dashes`.
    :param does: a one-line description of the wrong behavior.
    :param clause: the MUST clause that it violates.
    :param role: the affected role, in lower case.
    """

    name: str
    does: str
    clause: str
    role: str
    edits: tuple[Edit, ...]

    @property
    def example(self) -> str:
        """`go` or `node`."""
        return self.name.partition("-")[0]


def kept_aside(names: Iterable[str], seed: int = SEED) -> frozenset[str]:
    """Return the held-out random half of ``names``. Do not inspect their traffic before the final measurement."""
    pool = sorted(names)
    return frozenset(random.Random(seed).sample(pool, len(pool) // 2))

"""Bugs that can be planted: a mutant wraps or replaces functions while :func:`planted` is open; the machines themselves
do not know.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from dsdproto.errors import LocalError

Patch = tuple[Any, str, Callable[[Any], Any]]
"""(owner, attribute, what makes the replacement of the original)"""


@dataclass(frozen=True, slots=True)
class Mutant:
    name: str
    breaks: str
    """the clause"""
    text: str
    patches: tuple[Patch, ...]
    followers: bool = False
    """only a swarm whose verifiers read along and pass on state can notice"""
    parts: bool = False
    """only one whose targets lie on several machines"""
    machines: bool = False
    """only one whose machines come and go under ``dsdp up``"""
    guests: bool = False
    """only one with guests"""


MUTANTS: dict[str, Mutant] = {}


def mutant(
    breaks: str,
    *places: tuple[Any, str],
    followers: bool = False,
    parts: bool = False,
    machines: bool = False,
    guests: bool = False,
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Register a bug: the decorated function makes a replacement from the original, one for all ``places``."""

    def register(make: Callable[..., Any]) -> Callable[..., Any]:
        name = make.__name__.replace("_", "-")
        text = " ".join((make.__doc__ or "").split())
        patches = tuple([(owner, attribute, make) for owner, attribute in places])
        MUTANTS[name] = Mutant(name, breaks, text, patches, followers, parts, machines, guests)
        return make

    return register


@contextmanager
def planted(name: str) -> Iterator[Mutant]:
    """The machines have this bug as long as the context is open. Raises LocalError for a name that is not known."""
    if name not in MUTANTS:
        raise LocalError(f"no mutant {name!r}; there are {', '.join(MUTANTS)}")
    found = MUTANTS[name]
    originals = [(owner, attribute, vars(owner)[attribute]) for owner, attribute, _ in found.patches]
    try:
        for (owner, attribute, make), (_, _, original) in zip(found.patches, originals):
            setattr(owner, attribute, make(original))
        yield found
    finally:
        for owner, attribute, original in originals:
            setattr(owner, attribute, original)

"""Bug injection. A mutant patches functions while :func:`planted` is active; the state machines need no hooks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from dsdproto.errors import LocalError

Patch = tuple[Any, str, Callable[[Any], Any]]
"""(owner, attribute, function that builds the replacement from the original)"""


@dataclass(frozen=True, slots=True)
class Mutant:
    name: str
    breaks: str
    """The clause that the bug violates."""
    text: str
    patches: tuple[Patch, ...]
    followers: bool = False
    """Detectable only in scenarios with followers and KV cache transfer."""
    parts: bool = False
    """Detectable only in scenarios with split targets."""
    machines: bool = False
    """Detectable only in scenarios where ``dsdp up`` machines join and leave."""
    guests: bool = False
    """Detectable only in scenarios with guest drafters."""


MUTANTS: dict[str, Mutant] = {}


def mutant(
    breaks: str,
    *targets: tuple[Any, str],
    followers: bool = False,
    parts: bool = False,
    machines: bool = False,
    guests: bool = False,
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Register a bug. The decorated function builds the replacement for each of ``targets`` from its original."""

    def register(make: Callable[..., Any]) -> Callable[..., Any]:
        name = make.__name__.replace("_", "-")
        text = " ".join((make.__doc__ or "").split())
        patches = tuple([(owner, attribute, make) for owner, attribute in targets])
        MUTANTS[name] = Mutant(name, breaks, text, patches, followers, parts, machines, guests)
        return make

    return register


@contextmanager
def planted(name: str) -> Iterator[Mutant]:
    """Inject the named bug for the duration of the block. Raises LocalError for an unknown name."""
    if name not in MUTANTS:
        raise LocalError(f"no mutant {name!r}; choose from {', '.join(MUTANTS)}")
    found = MUTANTS[name]
    originals = [(owner, attribute, vars(owner)[attribute]) for owner, attribute, _ in found.patches]
    try:
        for (owner, attribute, make), (_, _, original) in zip(found.patches, originals):
            setattr(owner, attribute, make(original))
        yield found
    finally:
        for owner, attribute, original in originals:
            setattr(owner, attribute, original)

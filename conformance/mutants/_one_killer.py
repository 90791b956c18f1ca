"""Builders, one per role under test, for mutants (nodes with one injected bug) that one case, the killer, must detect.

`vector` is for test vectors, and `chaos` for chaos cases, which run several nodes. ``breaks`` describes the bug,
``besides`` lists the node's other roles, and ``hopeless`` means that no case is expected to pass with the bug.
"""

from __future__ import annotations

from functools import partial

from conformance.mutants.kinds import CHAOS, EXEC, Mutant
from conformance.mutants.patching import Patch


def before(module: str, piece: str, lines: str) -> Patch:
    """Insert ``lines`` before ``piece``, a source fragment that starts a line."""
    return Patch(module, piece, lines + piece)


def _build(
    role: str, besides: tuple[str, ...], name: str, breaks: str, clause: str, killer: str, *patches: Patch,
    hopeless: bool = False,
) -> Mutant:  # fmt: skip
    return Mutant(name, breaks, clause, role, (killer,), patches, besides, hopeless)


vector = partial(_build, EXEC, ())
chaos = partial(_build, CHAOS, ())
drafter = partial(_build, "drafter", ())
leader = partial(_build, "leader", ())
leader_of_group = partial(_build, "leader", ("voter",))
voter = partial(_build, "voter", ("leader",))

"""Mutants (nodes with one injected bug) for a pipeline stage that hands over its model state after prefill. An entry
lists name, bug, violated clause, and source patches."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

STAGE = "dsdproto.roles.stage"


def _stage(name: str, breaks: str, clause: str, *patches: Patch) -> Mutant:
    return Mutant(name, breaks, clause, "stage", ("stage/hands-over-state",), patches)


MUTANTS: tuple[Mutant, ...] = (
    _stage("stage-keeps-its-state", "sends no state", "PF-1", Patch(STAGE, "bool(rows.state) and", "False and")),
    _stage("stage-state-unasked", "sends state for each ROWS", "PF-1", Patch(STAGE, "bool(rows.state) and", "")),
    _stage("stage-state-behind-the-answer", "sends PASSED first", "PF-1", Patch(STAGE, "[*kept, *_passed(batch, result.rows, took)]", "[*_passed(batch, result.rows, took), *kept]")),
    _stage("stage-state-by-place", "orders its state by place", "PF-2", Patch("reference_nodes.runtime.stage_executor", "self.backend.state(work.slots)", "self.backend.state(sorted(work.slots))")),
    Mutant("stage-restores-by-place", "stores restored state in the order of its places", "PF-7", "stage", ("stage/restores-state",), (Patch("dsdpmodels._testmodel.layers", "self._layers.restore(slots, state)", "self._layers.restore(sorted(slots), state)"),)),
)  # fmt: skip

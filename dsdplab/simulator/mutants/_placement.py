"""Injectable bugs in layer placement: the plan, and the controller (`PlacementController`) that applies its plan.

Each `@mutant` names the rule that the bug breaks and the attribute to patch. The function receives the original and
returns its faulty replacement. The fault simulator must detect each bug in its ``--machines`` scenarios.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from dsdplab.simulator.mutants._injection import mutant
from reference_nodes.cluster.placement import Machine, ModelCapacity, Speed, planner
from reference_nodes.control import targets

RULE = "healing"
"""The label for violations of self-healing. It replaces a clause id, since the protocol does not specify placement."""


@mutant(RULE, (planner, "fill"), machines=True)
def lost_layers_are_not_taken(original: Callable[..., Any]) -> Callable[..., None]:
    """The layers of a lost machine are reassigned only to a machine with memory for the whole model."""
    return lambda *_: None


@mutant(RULE, (planner, "_room"), machines=True)
def everybody_has_room(original: Callable[[Machine], ModelCapacity]) -> Callable[[Machine], ModelCapacity]:
    """Every machine is assumed to have memory for the whole model."""
    return lambda machine: replace(original(machine), whole=True)


@mutant(RULE, (planner, "MIN_QUORUM_MACHINES"), machines=True)
def nobody_stands_by(original: int) -> int:
    """A cluster of three machines keeps only one copy of the model, and so has no standby."""
    return original + 1


@mutant(RULE, (planner, "answers"), machines=True)
def any_machine_may_die(original: Callable[..., bool]) -> Callable[..., bool]:
    """A response is assumed to survive the loss of the only machine that has the model."""
    return lambda *_: True  # Any set of machines appears to have all layers loaded.


@mutant(RULE, (planner, "_assign_for_speed"), machines=True)
def plan_forgets_who_has_the_model(original: Callable[..., Any]) -> Callable[..., Any]:
    """Copies are assigned to the highest-ranked machines, ignoring which have already loaded the model."""

    def assign(candidates: Sequence[Machine], *args: Any) -> Any:
        return original([replace(each, holds=None) for each in candidates], *args)

    return assign


@mutant(RULE, (Speed, "measured"), machines=True)
def one_measurement_is_believed(original: Callable[..., None]) -> Callable[..., None]:
    """A machine's speed is taken from its last measurement alone."""

    def measured(self: Speed, seconds: float) -> None:
        self.seconds = seconds

    return measured


@mutant(RULE, (targets, "unload"), machines=True)
def every_change_is_urgent(original: Callable[..., Any]) -> Callable[..., Any]:
    """A machine unloads its model even while sessions are using it."""
    return lambda state, model, force=False: original(state, model, force=True)

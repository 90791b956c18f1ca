"""Injectable bugs in layer placement: the planner, and the controller (`PlacementController`) that applies its plan.

Each `@mutant` names the rule that the bug breaks and the attribute to patch. The function receives the original and
returns its faulty replacement. The fault simulator must detect each bug in its ``--machines`` scenarios.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from dsdplab.simulator.mutants._injection import mutant
from reference_nodes.cluster.placement import Change, Machine, ModelCapacity, PlacementController, Speed, plan

RULE = "healing"
"""The label for violations of self-healing. It replaces a clause id, since the protocol does not specify placement."""


@mutant(RULE, (plan, "fill"), machines=True)
def lost_layers_are_not_taken(original: Callable[..., Any]) -> Callable[..., None]:
    """The layers of a lost machine are reassigned only to a machine with memory for the whole model."""
    return lambda *_: None


@mutant(RULE, (plan, "_room"), machines=True)
def everybody_has_room(original: Callable[[Machine], ModelCapacity]) -> Callable[[Machine], ModelCapacity]:
    """Every machine is assumed to have memory for the whole model."""
    return lambda machine: replace(original(machine), whole=True)


@mutant(RULE, (plan, "MIN_QUORUM_MACHINES"), machines=True)
def nobody_stands_by(original: int) -> int:
    """A cluster of three machines keeps only one copy of the model, and so has no standby."""
    return original + 1


@mutant(RULE, (plan, "answers"), machines=True)
def any_machine_may_die(original: Callable[..., bool]) -> Callable[..., bool]:
    """A response is assumed to survive the loss of the only machine that has the model."""
    return lambda *_: True  # Any set of machines appears to have all layers loaded.


@mutant(RULE, (plan, "_assign_for_speed"), machines=True)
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


@mutant(RULE, (PlacementController, "look"), machines=True)
def every_change_is_urgent(original: Callable[..., Change | None]) -> Callable[..., Change | None]:
    """A machine changes roles even while sessions are using it."""

    def evaluate(*args: Any) -> Change | None:
        change = original(*args)
        return change and replace(change, urgent=True)

    return evaluate

"""Turn a planned deployment into the commands that start it, in order.

`DeploymentSpec` is the input of ``dsdp sim plan``: the model, the goal and the machines, of which those with `asks`
have users.
A `Choice` names the machines that hold the target or draft; its `cuts` give each node's layers if the target is split.
"""

from __future__ import annotations

from collections.abc import Sequence

from dsdplab.simulator.plan._deployment_spec import Choice, DeploymentSpec
from dsdplab.simulator.plan.deploy import GOALS, Planned
from dsdplab.simulator.plan.results import rounded

UNITS = {"latency": "ms for an answer", "cost": "tokens per unit of money", "energy": "tokens per joule"}
"""The displayed unit of each goal's metric."""


def commands(wishes: DeploymentSpec, choice: Choice) -> list[tuple[str, str]]:
    """Return (machine, command) for every machine with a role or users, in the order in which to run them.

    ``TOKEN`` stands for a join token printed by the first machine; each machine needs a new one.
    """
    model = wishes.model.name
    if choice.cuts:
        # Each machine takes the unassigned layers that fit, so the start order determines the split.
        found = [(node, f"--model {model}") for node, _, _ in choice.cuts]
    else:
        found = [(node, f"--model {model} --roles leader,verifier") for node in _nodes(wishes, choice.targets)]
    draft = f" --draft-model {wishes.model.draft_model}" if wishes.model.draft_model else ""
    found += [(node, f"--roles drafter{draft}") for node in _nodes(wishes, choice.drafters)]
    typed = [(node, f"dsdp up {'TOKEN ' if number else ''}{text}") for number, (node, text) in enumerate(found)]
    at_work = {node for node, _ in typed}
    asking = _nodes(wishes, [machine.name for machine in wishes.machine if machine.asks])
    return typed + [(node, "dsdp join TOKEN") for node in asking if node not in at_work]


def _nodes(wishes: DeploymentSpec, groups: Sequence[str]) -> list[str]:
    return [
        f"{machine.name}-{index}"
        for machine in wishes.machine
        if machine.name in groups
        for index in range(machine.count)
    ]


def text_of(planned: Planned) -> str:
    """Format the plan as text: roles, expected performance and commands."""
    wishes, choice = planned.wishes, planned.choice
    targets = ", ".join(choice.targets) or ", ".join(f"{node}: layers {a} to {b - 1}" for node, a, b in choice.cuts)
    scale = 1.0 if GOALS[wishes.goal][1] else 1e3
    expected, obvious = rounded(planned.value * scale), rounded(planned.obvious_value * scale)
    typed = commands(wishes, choice)
    width = max([len(node) for node, _ in typed])
    asking = next(machine.name for machine in wishes.machine if machine.asks)
    return "\n".join(
        [
            f"target     {targets}",
            f"drafters   {', '.join(choice.drafters) or 'none: they do not pay here'}",
            "window     adaptive (the default)",
            f"expected   {expected} {UNITS[wishes.goal]}",
            f"obvious    {obvious}: all drafters at the nearest target, and a window of 4",
            "",
            *[f"{node:<{width}}  {command}" for node, command in typed],
            "",
            f"TOKEN is what {typed[0][0]} prints, a new one for each machine. Then `dsdp chat` on {asking}-0 asks.",
        ]
    )

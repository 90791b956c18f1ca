"""What people read of a run or of a table of planted bugs."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import fields

from dsdplab.simulator._placement import PlacementOutcome
from dsdplab.simulator.chart import chart
from dsdplab.simulator.mutants import MUTANTS, planted
from dsdplab.simulator.network import Conditions
from dsdplab.simulator.runner import Outcome, run
from dsdplab.simulator.scenario import CLIENT, DRAFTERS, GUESTS, MEMBERS, Fault, Scenario
from dsdplab.simulator.swarm import Swarm, scenario_of
from reference_nodes.display.tables import aligned


def explain(
    seed: int,
    *,
    mutant: str | None = None,
    outcome: Outcome | None = None,
    last: int | None = None,
    with_chart: bool = True,
    followers: bool = False,
    parts: bool = False,
    guests: bool = False,
) -> str:
    """Scenario, result and, if wanted, the chart of a run: of ``outcome``, else of the seed's own."""
    if outcome is None:
        with planted(mutant) if mutant else nullcontext():
            outcome = run(scenario_of(seed, followers, mutant, parts, guests))
    violation = outcome.violation
    lines = [
        f"seed {seed}: {'no violation' if violation is None else violation}",
        *_scenario(outcome.scenario),
        f"{outcome.events} events in {outcome.seconds:.3f} virtual seconds, {outcome.interruptions} interruptions, "
        f"blocks up to view {outcome.views}",
        f"digest {outcome.digest()}",
    ]
    if with_chart:
        lines += ["", chart(outcome.trace, lanes_of(outcome.scenario), last=last)]
    return "\n".join(lines)


def explain_machines(seed: int, healed: PlacementOutcome, *, last: int | None = None, with_chart: bool = False) -> str:
    """Of a run in which machines come and go: its events, changes and answers, and if wanted the chart."""
    lines = [f"seed {seed}: {healed.violation or 'no violation'}"]
    lines += [f"{time:10.1f}  {text}" for time, text in healed.lines]
    lines.append(f"digest {healed.digest()}")
    if with_chart:
        lines += ["", chart(healed.trace, (CLIENT, *MEMBERS[: healed.counts["joins"]]), last=last)]
    return "\n".join(lines)


def lanes_of(scenario: Scenario) -> tuple[str, ...]:
    drafters = (*DRAFTERS[: scenario.drafters], *GUESTS[: len(scenario.guests)])
    return (CLIENT, *scenario.names, *drafters, *scenario.stage_names)


def _scenario(scenario: Scenario) -> list[str]:
    """What differs from a plain one, and the faults."""
    plain, usual = Scenario(seed=0), Conditions()
    said = [
        f"{each.name} {_plain(getattr(scenario, each.name))}"
        for each in fields(Scenario)
        if each.name not in ("seed", "members", "faults", "conditions")
        and getattr(scenario, each.name) != getattr(plain, each.name)
    ]
    said += [
        f"{each.name} {getattr(scenario.conditions, each.name)}"
        for each in fields(Conditions)
        if getattr(scenario.conditions, each.name) != getattr(usual, each.name)
    ]
    return [f"{scenario.members} members; {', '.join(said) or 'nothing special'}", *map(_fault, scenario.faults)]


def _plain(value: object) -> object:
    return getattr(value, "value", value)


def _fault(fault: Fault) -> str:
    other = f" and {fault.other}" if fault.other else ""
    details = f", parts {fault.mask:b}" if fault.kind.value == "split" else ""
    return f"  at {fault.at:.4f}: {fault.kind.value} {fault.who}{other} for {fault.length:.4f} s{details}"


def mutant_table(results: Mapping[str, Swarm]) -> str:
    """A Markdown table: planted bug, broken clause, check that caught it, seeds that it took."""
    rows = [("planted bug", "clause", "caught by", "seeds"), ("---", "---", "---", "---:")]
    for name, swarm in results.items():
        found = swarm.found[0] if swarm.found else None
        rows.append(
            (
                name,
                MUTANTS[name].breaks,
                "**nothing**" if found is None else found.check,
                str(swarm.seeds if found is None else found.seed),
            )
        )
    lines = [f"| {line} |" for line in aligned(rows, left=4, separator=" | ")]
    caught = sum(bool(swarm.found) for swarm in results.values())
    return "\n".join([*lines, "", f"{caught} of {len(results)} caught"]) + "\n"

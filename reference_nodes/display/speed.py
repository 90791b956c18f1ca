"""The lines of ``dsdp status`` about speed: what drafts and shared prefills gain. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from reference_nodes.cluster.machine_status import EMPTY_VIEW, MachineStatus
from reference_nodes.cluster.status_view import StatusView
from reference_nodes.display.speedup import reported_speedup


class _Contribution(NamedTuple):
    """What one machine adds to one verifier. ``speedup`` is 0 if that is unknown."""

    speedup: float
    node: str
    text: str


def speed_lines(machines: Sequence[MachineStatus], serving: Sequence[MachineStatus], every_pair: bool) -> list[str]:
    """Return what drafts and shared prefills gain, in at most one line per machine.

    :param serving: those of the machines that a leader can use as verifiers.
    :param every_pair: add a line for each machine's contribution to each verifier, instead of only its best.
    """
    documents = [each.document for each in machines]
    targets = {each.node: each.runnable_targets for each in serving}
    measured = [
        pace
        for each in documents
        for pace in each["leader"]["paces"]
        if pace["speedup"].number and pace["model"].text in targets.get(pace["verifier"].text, ())
    ]
    defaults = {each["up"]["model"].text for each in documents}
    # The last one counts: that of the default model, and of the leader that has measured it most recently.
    measured.sort(key=lambda pace: (pace["model"].text in defaults, -pace["age_s"].number))
    paces = {pace["verifier"].text: pace for pace in measured}
    sentences: dict[str, list[str]] = {}
    contributions: list[_Contribution] = []
    for machine in serving:
        pace = paces.get(machine.node, EMPTY_VIEW)
        sentences[machine.node] = [*_own_speed(machine, pace)]
        if pace["added"].value is not None:
            contributions += _measured_contributions(machines, machine, pace["added"])
    for machine in () if every_pair else machines:
        own = sentences.setdefault(machine.node, [])
        best = max((each for each in contributions if each.node == machine.node), default=None)
        if best and (not own or best.speedup > 1):
            own.append(best.text)
    lines = [" ".join(each) for each in sentences.values() if each]
    return lines + [each.text for each in contributions if every_pair]


def _measured_contributions(
    machines: Sequence[MachineStatus], verifier: MachineStatus, added: StatusView
) -> Iterator[_Contribution]:
    """Report what each other machine's drafts add to the speed that the verifier reaches by itself."""
    for other in machines:
        if other is verifier or "drafter" not in other.roles:
            continue
        entry = added[other.node]
        if entry["finding"].text == "faster":
            speedup = entry["speedup"].number
            text = f"Drafts from {other.name} make decoding on {verifier.name} {100 * (speedup - 1):.0f} % faster."
        elif entry["finding"].text == "no_gain":
            speedup = 1.0
            text = f"Drafts from {other.name} do not make decoding on {verifier.name} faster."
        else:
            speedup = 0.0
            text = f"It is not known yet what drafts from {other.name} add on {verifier.name}."
        yield _Contribution(speedup, other.node, text)


def _own_speed(machine: MachineStatus, pace: StatusView) -> Iterator[str]:
    """Yield sentences about a verifier's speedup from drafts and from shared prefills."""
    speedup = reported_speedup(pace)
    if speedup is None and pace:
        yield f"It is not known yet whether drafts make {machine.name} faster."
    elif speedup and speedup > 1:
        yield f"Drafts make {machine.name} {speedup:.1f} times as fast: {pace['tokens_per_s'].number:.1f} tokens/s."
    elif speedup:
        paused = ", so its draft models are paused" if pace["resting"] else ""
        yield f"Drafts do not make {machine.name} faster{paused}."
    if prefill := machine.document["verifier"]["prefill_speedup"].number:
        yield f"Shared prefills on {machine.name} are {prefill:.1f} times as fast."

"""Find the machines and links that have become slow, from status documents. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from reference_nodes.cluster.machine_status import MachineStatus

MAX_MEASUREMENT_AGE_S = 600
"""Older measurements of a machine or link are not reported as problems."""


def slow_machines(machines: Sequence[MachineStatus]) -> Iterator[str]:
    """Name the machines and links that the scheduler has recently found slow."""
    names = {each.node: each.name for each in machines}
    by_id = {each.node: each for each in machines}
    for machine in machines:
        for entry in machine.document["leader"]["verifiers"]:
            name = names.get(entry["node"].text)
            if name is None or entry["age_s"].number > MAX_MEASUREMENT_AGE_S:
                continue
            if entry["busy"]:
                times = f"{entry['forward_ms'].number:.0f} ms instead of {entry['best_forward_ms'].number:.0f} ms"
                yield _slow_pass(by_id[entry["node"].text], machines, times)
            elif entry["slow_link"] and name != machine.name:
                rtt = f"{entry['rtt_ms'].number:.0f} ms"
                yield f"The link from {machine.name} to {name} is slow: a round trip takes {rtt}."
        for node, name in names.items():
            if rate := machine.document["verifier"]["slow_links"][node].number:
                speed = f"{rate / 1e6:.1f} Mbit/s"
                yield f"The link from {machine.name} to {name} is too slow to share prefills: {speed}."


def _slow_pass(verifier: MachineStatus, machines: Sequence[MachineStatus], times: str) -> str:
    """Explain a slow forward pass. That of a split model includes its stages and the links to them."""
    group = verifier.document["group"]
    if not group and not any(each.document["stage"]["head"].text == verifier.node for each in machines):
        return f"{verifier.name} is busy with other work: a forward pass takes {times}."
    parts = [(group["compute_ms"].number, f"on {verifier.name}")]
    for stage in group["others"]:
        name = next((each.name for each in machines if each.node == stage["node"].text), stage["machine"].text)
        parts += [(stage["compute_ms"].number, f"on {name}")]
        parts += [(stage["link_ms"].number, f"on the link between {verifier.name} and {name}")]
    milliseconds, place = max(parts)
    largest = f" The largest part, {milliseconds:.0f} ms, is spent {place}." if milliseconds else ""
    return f"A forward pass through {verifier.name} and its stages takes {times}.{largest}"

"""How far a swarm is, on stderr.

What it found is said at once: a long campaign may never come to its end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dsdplab.simulator.swarm import Swarm
from reference_nodes.display.progress import Progress


@contextmanager
def swarm_progress(label: str = "swarm") -> Iterator[Callable[[Swarm, int], None]]:
    """Yield a callback that takes a swarm so far, and its number of seeds."""
    reported: set[int] = set()

    def update(swarm: Swarm, seeds: int) -> None:
        for found in swarm.found:
            if found.seed not in reported:
                reported.add(found.seed)
                progress.say(f"seed {found.seed}: {found.check}: {found.text.splitlines()[0]}")
        progress(label, swarm.seeds, seeds, f"{len(swarm.found)} violations")

    with Progress(" seeds", quiet_start=True) as progress:
        yield update


def duration(seconds: float) -> str:
    """For people: 45 s, 3 min 20 s, 1 h 5 min."""
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3600:
        return f"{whole // 60} min {whole % 60} s"
    return f"{whole // 3600} h {whole % 3600 // 60} min"

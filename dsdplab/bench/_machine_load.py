"""How busy the machine was with other work during a benchmark."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

import psutil
import trio

MAX_LOAD = 0.05
"""Share of all processors that other work may take in a result that is fit to publish."""
IDLE_SAMPLE_S = 2.0


class LoadMeter:
    """Measures, from its creation on, the processor time of everything but this process and its descendants.

    Time that a hypervisor gave to other guests counts. Windows does not report the time of children that have exited,
    so there it counts as other work too.
    """

    def __init__(self) -> None:
        self._started, self._other = time.monotonic(), _other_seconds()

    def read(self) -> dict[str, Any]:
        """Return the ``machine_load`` object of a report."""
        capacity = max(time.monotonic() - self._started, 1e-3) * (psutil.cpu_count() or 1)
        share = min(max((_other_seconds() - self._other) / capacity, 0.0), 1.0)
        return {"other_work": round(share, 3), "fit_to_publish": share <= MAX_LOAD}


async def sample_load() -> dict[str, Any]:
    """Return the load before a benchmark of running servers, whose own work would count as other work later."""
    meter = LoadMeter()
    await trio.sleep(IDLE_SAMPLE_S)
    return meter.read()


def load_text(load: dict[str, Any]) -> str:
    text = f"other work took {100 * load['other_work']:.0f} % of this machine"
    return text if load["fit_to_publish"] else f"unfit to publish: {text}; stop it and measure again"


def _other_seconds() -> float:
    times, me = psutil.cpu_times(), psutil.Process()
    seconds = sum(getattr(times, name, 0.0) for name in ("user", "nice", "system", "steal"))
    for process in (me, *me.children(recursive=True)):
        with suppress(psutil.Error):
            seconds -= sum(process.cpu_times()[:4])
    return float(seconds)

"""Whether this machine's GPU is faster than its CPU: measured once for each engine, GPU and width of model.

The measurement runs in a process of its own. A driver that crashes then ends no node, one that computes in software
cannot hold it up, and the GPU's memory is free again afterwards.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import math
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path

from ._dummy import dummy_for, write_dummy
from .base import ExpandRequest
from .compute import Compute
from .cores import usual_threads
from .disk import NoHome, home, replace_file
from .engines import OWN, LoadRequest, engine_for
from .files.models_store import ModelFiles

WIDTHS = (512, 1024, 2048)
"""Of the layers that are timed. The narrower a layer, the more of its time on a GPU goes to starting kernels."""
ROWS = 4
"""Of a forward: a token and three drafts."""
LOOKS, ENOUGH = 7, 1.0
"""Forwards that are timed, and the seconds after which no more are begun."""
PATIENCE = 180.0
"""Seconds for all of it. Most go to importing PyTorch, or to a driver that compiles its kernels."""
log = logging.getLogger("dsdp.models")


@dataclass(frozen=True, slots=True)
class Times:
    """Seconds of one and the same forward."""

    gpu: float
    """infinite: it failed"""
    cpu: float
    """by the same engine"""
    own: float


FAILED = Times(math.inf, 1.0, 1.0)


def race(engine: str, card: str, hidden: int, four_bits: bool) -> Times:
    """For models about so wide, on the engine's first GPU. `card` names that and the engine's version."""
    return _remembered(engine, card, min(WIDTHS, key=lambda width: abs(width - hidden)), four_bits)


@cache
def _remembered(engine: str, card: str, width: int, four_bits: bool) -> Times:
    file, name = None, f"{engine} {card} {width} {four_bits} {usual_threads()}"
    with contextlib.suppress(NoHome, OSError, ValueError, TypeError, AttributeError):
        file = home() / "probes" / f"gpu-{hashlib.sha256(name.encode()).hexdigest()[:32]}"
        return Times(**{key: float(value) for key, value in json.loads(file.read_bytes()).items()})
    log.warning("timing %s on this machine's GPU and its CPU, once", engine)
    try:
        times = _apart(engine, width, four_bits)
    except subprocess.TimeoutExpired:
        times = FAILED
    except (subprocess.CalledProcessError, OSError, ValueError) as error:  # perhaps it was full: the next start tries
        said = (getattr(error, "stderr", "") or "").strip().splitlines()
        log.warning("%s failed on the GPU: %s", engine, said[-1] if said else error)
        return FAILED
    if file is not None:
        with contextlib.suppress(OSError):
            file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(file, json.dumps(asdict(times)).encode(), 0o644)
    return times


def _apart(engine: str, width: int, four_bits: bool) -> Times:
    with tempfile.TemporaryDirectory(prefix="dsdp-") as folder:
        write_dummy(Path(folder), width, 12 * width * width, 32)
        command = [sys.executable, "-P", "-m", __name__, engine, folder, "4" if four_bits else "16"]
        subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=PATIENCE, check=True
        )
        return Times(*json.loads(Path(folder, "times").read_bytes()))


def _seconds(files: ModelFiles, compute: Compute) -> float:
    """The least of several: whatever else the machine does makes a forward longer. A drafter needs no probe."""
    backend = engine_for(files, compute.engine).load_draft(LoadRequest(files, compute, 1024, 256))
    request = ExpandRequest("s", (0,), (0,) * (ROWS - 1), range(ROWS - 1), range(ROWS))
    times: list[float] = []
    while len(times) <= LOOKS and sum(times[1:]) < ENOUGH:  # the first one waits for kernels to be compiled
        begin = time.perf_counter()
        backend.expand([request])
        times.append(time.perf_counter() - begin)
        backend.release("s")
    return min(times)


def _main(engine: str, folder: str, bits: str) -> None:
    theirs, ours = (dummy_for(name, Path(folder), bits == "4") for name in (engine, OWN))
    runs = (theirs, Compute(engine)), (theirs, Compute(engine, "cpu")), (ours, Compute(OWN))
    Path(folder, "times").write_text(json.dumps([_seconds(*run) for run in runs]), "utf-8")  # drivers write to stdout


if __name__ == "__main__":
    _main(*sys.argv[1:])

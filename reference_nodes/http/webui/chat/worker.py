"""The worker process of :mod:`~.parser_process`. Run as a script; exits when stdin closes.

It reads pickles of ``(seconds, function, arguments)``, and writes a pickle of each result.
"""

from __future__ import annotations

import faulthandler
import pickle
import sys
from pathlib import Path
from types import ModuleType

MEMORY_BYTES = 400 << 20
WALL_CLOCK_FACTOR = 10
"""Wall-clock limit as a multiple of the CPU time limit. It is the only limit on systems without a CPU timer."""


def main() -> None:
    """Serve calls from stdin. The process exits if a call exceeds its CPU time limit."""
    sys.path.append(str(Path(__file__).parents[4]))  # for a clone that is not installed
    from dsdpsystem._limits import cap_memory, limit_cpu_time

    cap_memory(MEMORY_BYTES)
    # Stub the parent packages: importing them loads the whole node, which takes ten times as long as what is needed.
    packages = [".".join(("reference_nodes", "http", "webui", "chat")[:depth]) for depth in (4, 3, 2, 1)]
    for name, folder in zip(packages, Path(__file__).parents):
        sys.modules[name] = ModuleType(name)
        sys.modules[name].__path__ = [str(folder)]
    while sys.stdin.buffer.peek(1):  # type: ignore[union-attr]
        seconds, function, arguments = pickle.load(sys.stdin.buffer)
        faulthandler.dump_traceback_later(WALL_CLOCK_FACTOR * seconds, exit=True)
        limit_cpu_time(seconds, WALL_CLOCK_FACTOR)
        result = pickle.dumps(function(*arguments))
        limit_cpu_time(0, WALL_CLOCK_FACTOR)
        faulthandler.cancel_dump_traceback_later()
        sys.stdout.buffer.write(result)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()

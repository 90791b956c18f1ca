"""The process of :mod:`~reference_nodes.http.chat._apart`. Run as a file; it ends with its standard input.

It reads pickles of ``(seconds, function, arguments)``, and writes a pickle of each result.
"""

from __future__ import annotations

import contextlib
import faulthandler
import pickle
import signal
import sys
from pathlib import Path
from types import ModuleType

MEMORY_BYTES = 400 << 20
PATIENCE = 10
"""Times as long by the clock as by the processor: the only limit on a system that has no timer for the second."""


def seconds_left() -> float:
    """Of the processor, for the function that runs; infinite where nobody counts them."""
    return (signal.getitimer(signal.ITIMER_PROF)[0] if hasattr(signal, "getitimer") else 0) or float("inf")


def main() -> None:
    """The process is ended where a function takes more than its seconds of the processor."""
    with contextlib.suppress(ImportError, ValueError, OSError):  # not on this system
        import resource

        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    # The packages above would import a whole node, which takes ten times as long as all that is needed here.
    packages = ("reference_nodes.http.chat", "reference_nodes.http", "reference_nodes")
    for name, folder in zip(packages, Path(__file__).parents):
        sys.modules[name] = ModuleType(name)
        sys.modules[name].__path__ = [str(folder)]
    while sys.stdin.buffer.peek(1):  # type: ignore[union-attr]
        seconds, function, arguments = pickle.load(sys.stdin.buffer)
        faulthandler.dump_traceback_later(PATIENCE * seconds, exit=True)
        if hasattr(signal, "setitimer"):
            signal.setitimer(signal.ITIMER_PROF, seconds)
        result = pickle.dumps(function(*arguments))
        if hasattr(signal, "setitimer"):
            signal.setitimer(signal.ITIMER_PROF, 0)
        faulthandler.cancel_dump_traceback_later()
        sys.stdout.buffer.write(result)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()

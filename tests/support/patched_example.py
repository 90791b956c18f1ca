"""Run the conformance suite's Python example with patches applied at startup."""

import sys

PRELUDE = """
from dataclasses import replace
from functools import partial
from conformance.examples.python import __main__, live
"""


def patched_example(*statements: str) -> list[str]:
    """Return the command of an example that first runs ``statements``, which see the names of :data:`PRELUDE`."""
    return [sys.executable, "-c", "\n".join((PRELUDE, *statements, "__main__.main()"))]

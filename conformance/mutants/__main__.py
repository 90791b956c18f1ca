"""Runs one mutant or odd node as a testee: ``python -m conformance.mutants NAME [-- OPTIONS OF THE NODE]``.

Where it is for rungs 1 and 2 it answers the exec door (``conformance.examples.python``), for rung 4 and for guests it
starts nodes behind that door (``reference_nodes.door``), else it is a live node with the options of
``reference_nodes.door.testee``. NAME `none` with `exec`, `chaos`, `started` or a node's options is the unchanged one,
`@FILE` one with the patches of a JSON file, each with `module`, `old` and `new`.
"""

from __future__ import annotations

import json
import runpy
import sys
from collections.abc import Sequence
from pathlib import Path

from conformance.mutants.kinds import CHAOS, EXEC, STARTED
from conformance.mutants.patching import PATCHES, Patch, PatchError, install
from conformance.mutants.table import MUTANTS, ODD
from dsdpsystem._install import install_command
from dsdpsystem._limits import cap_memory

PROGRAMS = {EXEC: "conformance.examples.python", CHAOS: "reference_nodes.door", STARTED: "reference_nodes.door"}
NODE = "reference_nodes.door.testee"
"""By name, not by import: the suite sees a node only from outside, as a program."""
UNCHANGED = "none"
MEMORY = 400 << 20
"""Bytes, several times what such a node needs. Some mutants, left without a check, collect for ever: they are to end
alone, and before they slow the machine down so much that the suite cannot judge them."""


def main() -> None:
    name, *arguments = sys.argv[1:] or ["--help"]
    found = MUTANTS.get(name) or ODD.get(name)
    patches: Sequence[Patch] = found.patches if found else ()
    if name.startswith(PATCHES):
        patches = [Patch(**each) for each in json.loads(Path(name[len(PATCHES) :]).read_text("utf-8"))]
    elif found is None and name != UNCHANGED:
        print(__doc__, file=sys.stderr)
        print("\n".join(["", *MUTANTS, *ODD]), file=sys.stderr)
        sys.exit(2)
    kind = found.role if found else (arguments or [""])[0]
    program = PROGRAMS.get(kind, NODE)
    cap_memory(MEMORY)
    try:
        install(patches)
        sys.argv = [program, *([] if kind in PROGRAMS else arguments)]
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    except PatchError as error:
        print(error, file=sys.stderr)
        sys.exit(3)
    except ModuleNotFoundError as error:
        print(f"{error}; live mutants are made from the reference nodes: {install_command()}", file=sys.stderr)
        sys.exit(3)


if __name__ == "__main__":
    main()

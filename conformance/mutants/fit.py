"""Checks that every mutant's patches still apply to the source: ``python -m conformance.mutants.fit``.

For a stale patch it prints the location and the closest matches. ``.ci/run`` and ``make slow`` run this check, so you
need not run it after every edit of the core.
"""

from __future__ import annotations

import sys
from pathlib import Path

from conformance.mutants._mutation_sites import source_of
from conformance.mutants.kinds import Mutant, Odd
from conformance.mutants.patching import PatchError
from conformance.mutants.survivors import SURVIVORS, Survivor
from conformance.mutants.table import MUTANTS, ODD

TABLES = Path(__file__).parent
Node = Mutant | Odd | Survivor


def nodes() -> list[Node]:
    """Return all patched nodes: mutants (buggy), odd nodes (unusual but legal) and survivors (undetected mutants)."""
    return [*MUTANTS.values(), *ODD.values(), *SURVIVORS]


def patch_problem(node: Node) -> str:
    """Return the location and description of a problem with the node's patches, or "" if they apply."""
    sources: dict[str, str] = {}
    try:
        for patch in node.patches:
            sources[patch.module] = patch.applied(sources.get(patch.module) or source_of(patch.module))
        for module, source in sources.items():
            compile(source, module, "exec")
    except (PatchError, SyntaxError, ModuleNotFoundError) as error:
        return f"{definition_location(node)}: {node.name}: {error}"
    unchanged = [module for module, source in sources.items() if source == source_of(module)]
    return f"{definition_location(node)}: {node.name}: changes nothing in {unchanged[0]}" if unchanged else ""


def definition_location(node: Node) -> str:
    """Return where the node is defined, such as `conformance/mutants/broken_links.py:45`."""
    for path in sorted(TABLES.glob("*.py")):
        for number, line in enumerate(path.read_text("utf-8").splitlines(), 1):
            # Some tables prefix the name with the role.
            if f'"{node.name}"' in line or f'"{node.name.partition("-")[2]}", "{_description(node)}"' in line:
                return f"conformance/mutants/{path.name}:{number}"
    return "conformance/mutants"


def _description(node: Node) -> str:
    return node.breaks if isinstance(node, Mutant) else node.is_odd if isinstance(node, Odd) else node.does


def main() -> int:
    found = [problem for node in nodes() if (problem := patch_problem(node))]
    for problem in found:
        print(problem, file=sys.stderr)
    print(f"the patches of {len(nodes()) - len(found)} of {len(nodes())} test nodes apply to the source")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())

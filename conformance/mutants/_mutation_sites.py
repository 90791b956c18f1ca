"""Finds the mutation sites of a module: comparisons, checks, numeric limits and attribute assignments.

Each site has a :class:`~conformance.mutants.patching.Patch`. Nothing is run here, and no patched module is imported.
"""

from __future__ import annotations

import ast
import importlib.util
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from conformance.mutants.patching import Patch

OFF_BY_ONE = {ast.Lt: "<=", ast.LtE: "<", ast.Gt: ">=", ast.GtE: ">"}
"""The off-by-one replacement for each comparison operator."""
CLAUSE = re.compile(r"\"([A-Z][A-Z0-9]*(?:-[A-Z][A-Z0-9]*)?-\d+)\"")
MAX_LINES = 12  # Limit on the lines of context that make a patch's text unique.


@dataclass(frozen=True)
class MutationSite:
    """One mutation site and its patch.

    :param kind: `check` (disable a check that raises), `bound` (off by one), `number` (multiply a limit by eight) or
        `field` (skip an attribute assignment).
    :param clauses: ids of the clauses that the mutated code cites.
    """

    module: str
    function: str
    line: int
    kind: str
    patch: Patch
    clauses: tuple[str, ...]

    @property
    def name(self) -> str:
        return f"{self.module.rpartition('.')[2]}:{self.line}:{self.kind}"


def source_of(module: str) -> str:
    """Return a module's source without importing it. Raise ModuleNotFoundError if there is none."""
    spec = importlib.util.find_spec(module)
    if spec is None or spec.origin is None:
        raise ModuleNotFoundError(module)
    return Path(spec.origin).read_text("utf-8")


def places(module: str) -> list[MutationSite]:
    """Return all mutation sites of a module in source order."""
    source = source_of(module)
    found = [site for site in _Finder(module, source).all() if site is not None]
    return sorted(found, key=lambda site: (site.line, site.kind))


class _Finder:
    def __init__(self, module: str, source: str) -> None:
        self.module, self.source = module, source
        self.lines = source.splitlines(keepends=True)

    def all(self) -> Iterator[MutationSite | None]:
        yield from self._walk(ast.parse(self.source), "")

    def _walk(self, node: ast.AST, function: str) -> Iterator[MutationSite | None]:
        for child in ast.iter_child_nodes(node):
            inner = function
            if isinstance(child, ast.FunctionDef | ast.ClassDef):
                inner = f"{function}.{child.name}".lstrip(".")
            yield from self._sites_at(child, inner)
            yield from self._walk(child, inner)

    def _sites_at(self, node: ast.AST, function: str) -> Iterator[MutationSite | None]:
        if isinstance(node, ast.If) and any(isinstance(inner, ast.Raise) for inner in node.body):
            yield self._make_site("check", function, node.test, "False", node)
        elif isinstance(node, ast.Compare) and type(node.ops[0]) in OFF_BY_ONE and len(node.ops) == 1:
            left, right = (ast.get_source_segment(self.source, side) for side in (node.left, node.comparators[0]))
            yield self._make_site("bound", function, node, f"{left} {OFF_BY_ONE[type(node.ops[0])]} {right}", node)
        elif isinstance(node, ast.Assign | ast.AugAssign) and function:
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            if all(isinstance(target, ast.Attribute) for target in targets) and "__init__" not in function:
                yield self._make_site("field", function, node, "pass", node)
        elif isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Constant):
            value = node.value.value
            if type(value) in (int, float) and value > 1:  # type: ignore[operator]
                yield self._make_site("number", function, node.value, repr(value * 8), node)  # type: ignore[operator]

    def _make_site(self, kind: str, function: str, node: ast.AST, new: str, around: ast.AST) -> MutationSite | None:
        """Return the site, or None if the preceding lines do not make its text unique."""
        first, last = node.lineno - 1, node.end_lineno - 1  # type: ignore[attr-defined]
        head = self.lines[first].encode()[: node.col_offset].decode()  # type: ignore[attr-defined]
        tail = self.lines[last].encode()[node.end_col_offset :].decode()  # type: ignore[attr-defined]
        old, changed = "".join(self.lines[first : last + 1]), f"{head}{new}{tail}"
        start = first
        while self.source.count(old) != 1:
            start -= 1
            if start < 0 or first - start > MAX_LINES:
                return None
            old, changed = self.lines[start] + old, self.lines[start] + changed
        text = ast.get_source_segment(self.source, around) or ""
        clauses = tuple(dict.fromkeys(CLAUSE.findall(text)))
        return MutationSite(self.module, function, node.lineno, kind, Patch(self.module, old, changed), clauses)  # type: ignore[attr-defined]

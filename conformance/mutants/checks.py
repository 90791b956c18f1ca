"""Locates the `if` that a mutant disables by the clause that it cites, so patches survive variable renames."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass

CLAUSE = re.compile(r"[A-Z][A-Z0-9]*(-[A-Z][A-Z0-9]*)?-\d+")


class PatchError(Exception):
    """A patch does not match its module, or the module is already imported. The message lists near matches."""


@dataclass(frozen=True)
class Check:
    """An `if` statement, with the attributes by which a patch can select it."""

    test: ast.expr
    line: int
    within: str
    """Name of the enclosing function, qualified by its class."""
    clauses: frozenset[str]
    """Clause ids cited in the body, excluding nested checks."""
    names: frozenset[str]
    """Identifiers used in the condition."""

    def __str__(self) -> str:
        cited = f" for {', '.join(sorted(self.clauses))}" if self.clauses else ""
        return f"line {self.line}, in {self.within or 'the module'}{cited}: {ast.unparse(self.test)}"


@dataclass(frozen=True)
class Unchecked:
    """Selects a check to disable. Used as the ``old`` of a patch.

    :param clause: the clause that the check cites; empty matches any check.
    :param within: the enclosing function, or a dotted suffix of its qualified name.
    :param about: an identifier in the condition, preferably a field, if the clause is checked in several places.
    """

    clause: str = ""
    within: str = ""
    about: str = ""

    def fits(self, check: Check) -> bool:
        return (
            (not self.clause or self.clause in check.clauses)
            and (not self.within or f".{check.within}".endswith(f".{self.within}"))
            and (not self.about or self.about in check.names)
        )

    def applied(self, module: str, source: str) -> str:
        """Return ``source`` with the check disabled. Raise PatchError unless exactly one check matches."""
        all_checks = checks(source)
        found = [check for check in all_checks if self.fits(check)]
        if len(found) != 1:
            raise PatchError(
                self._describe_mismatch(module, found or [c for c in all_checks if self._matches_partly(c)])
            )
        return _disable_condition(source, found[0].test)

    def _matches_partly(self, check: Check) -> bool:
        """Return whether the check matches the clause or the function alone."""
        parts = (Unchecked(self.clause), Unchecked(within=self.within))
        return any(part.fits(check) for part in parts if part != Unchecked())

    def _describe_mismatch(self, module: str, others: list[Check]) -> str:
        wanted = ", ".join(f"{name}={value!r}" for name, value in vars(self).items() if value)
        candidates = "".join(f"\n  {check}" for check in others) or "\n  none"
        return f"{module}: Unchecked({wanted}) must match exactly one check; candidates:{candidates}"


def checks(source: str) -> list[Check]:
    """Return all checks of a module in source order."""
    return list(_find_checks(ast.parse(source), ""))


def _find_checks(node: ast.AST, function: str) -> Iterator[Check]:
    for child in ast.iter_child_nodes(node):
        inner = function
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            inner = f"{function}.{child.name}".lstrip(".")
        if isinstance(child, ast.If):
            cited = frozenset(text for part in child.body for text in _cited_clauses(part))
            yield Check(child.test, child.lineno, inner, cited, frozenset(_names(child.test)))
        yield from _find_checks(child, inner)


def _cited_clauses(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.If):
        return
    if isinstance(node, ast.Constant) and isinstance(node.value, str) and CLAUSE.fullmatch(node.value):
        yield node.value
    for child in ast.iter_child_nodes(node):
        yield from _cited_clauses(child)


def _names(node: ast.AST) -> Iterator[str]:
    for child in ast.walk(node):
        if isinstance(child, ast.Name):
            yield child.id
        elif isinstance(child, ast.Attribute):
            yield child.attr


def _disable_condition(source: str, test: ast.expr) -> str:
    """Replace the condition with False, preserving line numbers."""
    lines = source.splitlines(keepends=True)
    first, last = test.lineno - 1, (test.end_lineno or test.lineno) - 1
    head = lines[first].encode()[: test.col_offset].decode()
    tail = lines[last].encode()[test.end_col_offset :].decode()
    lines[first : last + 1] = [f"{head}(False{chr(10) * (last - first)}){tail}"]
    return "".join(lines)

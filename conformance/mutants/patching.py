"""Breaks a module as it is imported: its source is changed, nothing on disk is.

A patch names a module and either a check that is left out (:class:`.Unchecked`), which is found by its clause, or a
piece of source, which must occur exactly once. A patch that no longer fits its module says what would
(``python -m conformance.mutants.fit``). Import this before anything of the patched packages.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import importlib.util
import json
import re
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from difflib import SequenceMatcher
from types import CodeType, ModuleType

from conformance.mutants.checks import PatchError, Unchecked

__all__ = ["Patch", "PatchError", "Unchecked", "install"]

LINE_END = re.compile(r"(  #.*)?\n\Z")
"""What a patch leaves out that ends within a line: mostly a remark."""
PATCHES = "@"
"""Before the name of a file that holds patches, in place of a mutant's name."""


@dataclass(frozen=True)
class Patch:
    """``old``, a piece of the source of ``module``, becomes ``new``; or the check that ``old`` names is left out."""

    module: str
    old: str | Unchecked
    new: str = ""

    def applied(self, source: str) -> str:
        """Raises PatchError unless ``old`` is there exactly once."""
        if isinstance(self.old, Unchecked):
            return self.old.applied(self.module, source)
        found = source.count(self.old)
        if found != 1:
            said = f"cannot patch {self.module}: {self.old.strip()!r} occurs {found} times, not once"
            raise PatchError(said if found else f"{said}\n{nearest(self.old, source)}")
        return source.replace(self.old, self.new)


def nearest(old: str, source: str) -> str:
    """The piece of source that is most like ``old``, as a literal to be put in its place."""
    lines, count = source.splitlines(keepends=True), max(1, len(old.splitlines()))
    matcher = SequenceMatcher(autojunk=False)
    matcher.set_seq2(old)
    best, place, text = 0.0, 0, ""
    for start in range(len(lines)):
        for length in range(max(1, count - 1), count + 2):
            piece = "".join(lines[start : start + length])
            if not old.endswith("\n"):
                piece = LINE_END.sub("", piece)
            matcher.set_seq1(piece)
            if matcher.real_quick_ratio() > best and matcher.quick_ratio() > best and matcher.ratio() > best:
                best, place, text = matcher.ratio(), start + 1, piece
    return f"  the nearest, line {place}:\n    {_literal(text)}"


def _literal(text: str) -> str:
    """With double quotes, as the tables have them."""
    quoted = json.dumps(text, ensure_ascii=False)
    return quoted if text.count('"') <= text.count("'") else repr(text)


class _Loader(importlib.machinery.SourceFileLoader):
    """Compiles the changed source; nothing is read from or written to the cache of compiled modules."""

    def __init__(self, name: str, path: str, patches: Sequence[Patch]) -> None:
        super().__init__(name, path)
        self.patches = patches

    def get_code(self, fullname: str) -> CodeType:
        source = self.get_source(fullname) or ""
        for patch in self.patches:
            source = patch.applied(source)
        return compile(source, self.path, "exec", dont_inherit=True)


class _Finder(importlib.abc.MetaPathFinder):
    def __init__(self, patches: Iterable[Patch]) -> None:
        self.patches: dict[str, list[Patch]] = {}
        for patch in patches:
            self.patches.setdefault(patch.module, []).append(patch)
        self._asking = False

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname not in self.patches or self._asking:
            return None
        self._asking = True
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self._asking = False
        if spec is None or spec.origin is None:
            raise PatchError(f"{fullname} is not installed, or not as source")
        spec.loader = _Loader(fullname, spec.origin, self.patches[fullname])
        spec.cached = None
        return spec


def install(patches: Iterable[Patch]) -> None:
    """From here on, modules are imported with these patches. Raises PatchError where one is imported already."""
    finder = _Finder(patches)
    late = [name for name in finder.patches if name in sys.modules]
    if late:
        raise PatchError(f"{late[0]} is imported already, so it cannot be patched")
    sys.meta_path.insert(0, finder)

"""Import hook that keeps the import paths of earlier releases working, as aliases of the moved modules.

The old paths are for external programs. Code in this repository uses the new ones.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Mapping, Sequence
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

LEADER = "balance commit following rounds session totals waiting workers"
MOVED = {f"dsdproto.roles.leader_{name}": f"dsdproto.roles.leader.{name}" for name in LEADER.split()}
VERIFIER = "cache capacity checks followers grammars memory room session turns"
MOVED |= {f"dsdproto.roles.verifier_{name}": f"dsdproto.roles.verifier.{name}" for name in VERIFIER.split()}
MOVED |= {
    "dsdproto.policy.fronts": "dsdproto.policy.shared_prefixes",
    "dsdproto.roles.leader_fronts": "dsdproto.roles.leader.shared_prefixes",
    "dsdproto.roles.verifier_shelf": "dsdproto.roles.verifier.cache",
    "dsdproto.roles.verifier_state": "dsdproto.roles.verifier.exchange",
    "dsdproto.roles.leader_seats": "dsdproto.roles.leader.choosing",
}
"""New import path by old path, for the modules of ``dsdproto``."""
CHANGED = frozenset(
    f"dsdproto.roles.leader.{name}" for name in ["balance", "choosing", "commit", "following", "waiting", "workers"]
)
"""Modules whose function signatures changed. Their old paths provide wrappers with the old signatures."""


def present(path: str, moved: Mapping[str, str]) -> str | None:
    """Return the new path of a module if it or one of its parent packages has moved, otherwise None."""
    parts = path.split(".")
    for end in range(len(parts), 1, -1):
        if now := moved.get(".".join(parts[:end])):
            return ".".join([now, *parts[end:]])
    return None


class _Loader(Loader):
    """Loader that resolves an old path to the module at the new path."""

    def __init__(self, now: str) -> None:
        self.now = now

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever is in sys.modules after this call. Returning the module from create_module
        # instead would overwrite its __spec__ with that of the old name.
        now = importlib.import_module(self.now)
        if self.now in CHANGED:
            vars(module).update(importlib.import_module("dsdproto.roles.leader.old_calls").offered(now))
        else:
            sys.modules[module.__name__] = now

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the moved module's code, so that ``python -m`` works with an old path."""
        spec = importlib.util.find_spec(self.now)
        assert spec is not None and isinstance(spec.loader, InspectLoader)
        return spec.loader.get_code(self.now)


class _Finder(MetaPathFinder):
    """Finder for old paths. It runs first, so that a stale file from another version is not imported as a duplicate."""

    def __init__(self, moved: Mapping[str, str]) -> None:
        self.moved = moved

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        now = present(fullname, self.moved)
        there = importlib.util.find_spec(now) if now else None
        if there is None:
            return None
        package = there.submodule_search_locations is not None
        return ModuleSpec(fullname, _Loader(there.name), origin=there.origin, is_package=package)


def install(moved: Mapping[str, str]) -> None:
    """Make the old paths in ``moved`` importable."""
    if not any(isinstance(finder, _Finder) and finder.moved is moved for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder(moved))

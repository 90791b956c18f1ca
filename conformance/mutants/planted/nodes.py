"""Builds a runnable copy of the Go or Node.js example with an injected bug."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
from pathlib import Path

from conformance.mutants.planted.errors import Planted
from dsdproto.errors import DsdpError

EXAMPLES = Path(__file__).parents[2] / "examples"


class NotPlanted(DsdpError):
    """An edit does not apply to its file, or the example cannot be built."""


def build_example(error: Planted | None, example: str, directory: Path) -> str:
    """Build the example in ``directory`` with the bug ``error`` (None: unchanged), and return its start command.

    Raises NotPlanted.
    """
    changed = _edited_sources(error) if error is not None else {}
    if example == "go":
        return shlex.quote(str(build_go(changed, directory)))
    copy = directory / example
    shutil.copytree(EXAMPLES / example, copy)
    for file, source in changed.items():
        (copy / file).write_text(source, "utf-8")
    return f"node {shlex.quote(str(copy / 'testee.mjs'))}"


def _edited_sources(error: Planted) -> dict[str, str]:
    """Return the edited sources by file name."""
    sources: dict[str, str] = {}
    for edit in error.edits:
        try:
            before = sources.get(edit.file) or (EXAMPLES / error.example / edit.file).read_text("utf-8")
            sources[edit.file] = edit.applied(before)
        except ValueError as cause:
            raise NotPlanted(f"{error.name}: {cause}") from cause
    return sources


def build_go(changed: dict[str, str], directory: Path) -> Path:
    """Compile the Go example in place with an overlay of the changed files, so that Go's build cache is reused."""
    replace = {}
    for number, (file, source) in enumerate(changed.items()):
        (directory / f"{number}.go").write_text(source, "utf-8")
        replace[str(EXAMPLES / "go" / file)] = str(directory / f"{number}.go")
    overlay, program = directory / "overlay.json", directory / "adapter"
    overlay.write_text(json.dumps({"Replace": replace}), "utf-8")
    build = ["go", "build", "-overlay", str(overlay), "-o", str(program), "."]
    built = subprocess.run(build, cwd=EXAMPLES / "go", capture_output=True, text=True)
    if built.returncode:
        raise NotPlanted(f"{' '.join(changed) or 'go'}: {built.stderr.strip()}")
    return program

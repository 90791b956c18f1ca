"""Any selection of test files can run in one pytest command, and they share code only through helper modules."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]


def test_every_test_folder_is_a_package() -> None:
    """Otherwise pytest imports its files by their bare names, which can collide or load a module twice."""
    folders = {path.parent for path in TESTS.rglob("test_*.py")}
    assert [folder for folder in {TESTS, *folders} if not (folder / "__init__.py").exists()] == []


def test_no_test_file_is_at_the_top() -> None:
    assert sorted(path.name for path in TESTS.glob("*.py")) == ["__init__.py", "conftest.py"]


def test_no_file_imports_another_test():
    """A file may import itself, in a program that it gives to a subprocess."""
    statement = re.compile(r"^ *(?:from|import) (?:tests\b|\.)[^(\n]*(?:\([^)]*)?", re.M)
    test_modules = {path.stem for path in TESTS.rglob("test_*.py")}
    for path in TESTS.rglob("*.py"):
        imports = " ".join(statement.findall(path.read_text("utf-8")))
        imported = test_modules.intersection(re.findall(r"\w+", imports))
        assert imported <= {path.stem}, f"{path}: move the shared code to a helper module"


def test_only_the_harness_calls_popen():
    """Others use `tests.support.processes.spawn`, which also stops the process when a test fails."""
    callers = [path for path in TESTS.rglob("*.py") if re.search(r"\bPopen\(", path.read_text("utf-8"))]
    harness = {"support/processes.py", "lan/processes.py", "lan/terminals.py"}
    assert {path.relative_to(TESTS).as_posix() for path in callers} == harness

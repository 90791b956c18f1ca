"""Any selection of test files can run in one pytest command."""

from pathlib import Path

TESTS = Path(__file__).parents[1]


def test_every_test_folder_is_a_package() -> None:
    """Otherwise pytest imports its files by their bare names, which can collide or load a module twice."""
    folders = {path.parent for path in TESTS.rglob("test_*.py")}
    assert [folder for folder in {TESTS, *folders} if not (folder / "__init__.py").exists()] == []


def test_no_test_file_is_at_the_top() -> None:
    assert sorted(path.name for path in TESTS.glob("*.py")) == ["__init__.py", "conftest.py"]

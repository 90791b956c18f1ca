"""The public API in docs/reference/api.md matches the code and the guides' examples."""

from __future__ import annotations

import ast
import inspect
import re
import tomllib
from importlib import import_module
from pathlib import Path

import pytest

import dsdp

ROOT = Path(__file__).parents[2]
ROW = re.compile(r"^\| `([\w.]+)` \| (.*) \|$", re.M)
ROWS = ROW.findall((ROOT / "docs/reference/api.md").read_text("utf-8"))
PUBLIC_NAMES = {(module, name) for module, cell in ROWS for name in re.findall(r"`(\w+)`", cell)}
FULLY_PUBLIC_MODULES = {module for module, cell in ROWS if cell.startswith("all:")}


@pytest.mark.parametrize("module", sorted({module for module, _ in ROWS}))
def test_declared_names_exist_and_have_docstrings(module: str) -> None:
    found = import_module(module)
    assert found.__doc__ and "._" not in module
    for name in sorted(name for its, name in PUBLIC_NAMES if its == module):
        value = getattr(found, name)
        assert name in getattr(found, "__all__", [name]), f"{name} is not in the package's __all__"
        assert value.__doc__ and not value.__doc__.startswith(f"{name}("), f"{name} has no docstring"
        if inspect.isfunction(value):
            assert {*value.__annotations__} == {*inspect.signature(value).parameters, "return"}, name


def test_all_of_dsdp_is_declared() -> None:
    assert {name for module, name in PUBLIC_NAMES if module == "dsdp"} == {*dsdp.__all__}


def test_the_guides_import_only_what_is_declared() -> None:
    imported = {
        (node.module, each.name)
        for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("dsdplab/simulator/*.md"))
        for program in re.findall(r"^```python\n(.*?)^```", page.read_text("utf-8"), re.M | re.S)
        for node in ast.walk(ast.parse(program))
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith(("dsdp", "reference_nodes"))
        for each in node.names
    }
    assert (
        len(imported) > 30
        and {each for each in imported - PUBLIC_NAMES if each[0] not in FULLY_PUBLIC_MODULES} == set()
    )


def test_packages_ship_py_typed() -> None:
    shipped = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]["package-data"]
    for package in {module.partition(".")[0] for module, _ in ROWS} - {"dsdplab"}:
        assert (ROOT / package / "py.typed").exists() and "py.typed" in shipped[package]


def test_options_take_public_types() -> None:
    public = [getattr(import_module(module), name) for module, name in sorted(PUBLIC_NAMES)]
    for value in public:
        if inspect.isfunction(value) or value.__name__.endswith("Config"):
            names = re.findall(r"\w+", " ".join(map(str, value.__annotations__.values())))
            used = [getattr(inspect.getmodule(value), name, None) for name in names]
            internal = [each for each in used if isinstance(each, type) and "._" in each.__module__]
            assert all(each in public for each in internal), value

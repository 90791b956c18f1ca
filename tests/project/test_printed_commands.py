"""Every command in the docs, help and messages is run by a test. A new one needs an entry here and a test."""

from __future__ import annotations

import argparse
import ast
import re
import shlex
import shutil
import subprocess
from importlib.util import find_spec

import pytest

from dsdpmodels.files._text import TextError, decode
from reference_nodes.cli.main import make_parser
from tests.project.command_runners import (
    RUN_BY,
    SPECIAL,
    parts,
    runner_of,
    words_of,
)
from tests.support.printed_commands import ROOT, all_lines


def test_every_printed_command_has_a_test() -> None:
    untested = {part: each.where for each in all_lines() for part in parts(each) if runner_of(part) is None}
    assert untested == {}, "add the tests that run these commands to RUN_BY"
    assert len(all_lines()) > 200


@pytest.mark.parametrize("test", sorted({test for test in (*RUN_BY.values(), *SPECIAL.values()) if "::" in test}))
def test_referenced_tests_exist(test: str) -> None:
    path, _, name = test.partition("::")
    functions = {node.name for node in ast.walk(ast.parse((ROOT / path).read_text("utf-8"))) if hasattr(node, "name")}
    assert name in functions


def test_printed_options_exist() -> None:
    """Also where a sentence names only a part of a command."""
    parser, wrong = make_parser(), {}
    for each in all_lines():
        for part in (part for part in parts(each) if words_of(part)[0] == "dsdp"):
            subparser, (_, *words) = parser, words_of(part)
            for word in words:
                below = [
                    action.choices for action in subparser._actions if isinstance(action, argparse._SubParsersAction)
                ]
                subparser = below[0].get(word, subparser) if below else subparser
            known = {option for action in subparser._actions for option in action.option_strings}
            unknown = {word.partition("=")[0] for word in words if re.match(r"--[a-z]", word)} - known
            if unknown:
                wrong[part] = (each.where, unknown)
    assert wrong == {}


def test_complete_printed_commands_parse() -> None:
    parser, refused = make_parser(), []
    for each in all_lines():
        for part in (part for part in parts(each) if each.whole and words_of(part)[0] == "dsdp"):
            try:
                parser.parse_args(words_of(re.split(r" [<>] ", part)[0])[1:])
            except SystemExit as end:
                refused += [(part, each.where)] if end.code else []
    assert refused == []


def test_install_commands_are_valid() -> None:
    """Install commands use only existing extras, and never the bare project name."""
    extras = set(re.findall(r"^([\w-]+) = \[", (ROOT / "pyproject.toml").read_text("utf-8"), re.M))
    lines = [part for each in all_lines() for part in parts(each) if re.search(r"(pipx?|uv tool) install", part)]
    assert len(lines) >= 5
    for line in lines:
        assert {extra for named in re.findall(r"\[(.*?)\]", line) for extra in named.split(",")} <= extras, line
        assert not any(re.fullmatch(r"dsdp(\[.*\])?", word) for word in shlex.split(line)), line


def test_printed_modules_exist() -> None:
    modules = {found[1] for each in all_lines() if (found := re.search(r"\bpython3? -m ([\w.]+)", each.line))}
    assert len(modules) >= 5 and all(find_spec(module) is not None for module in modules)


@pytest.mark.skipif(shutil.which("iconv") is None, reason="there is no iconv")
def test_text_of_another_encoding_is_converted_as_advised() -> None:
    text = "a café".encode("cp1252")
    with pytest.raises(TextError) as refused:
        decode(text, "it")
    advice = re.search(r"iconv [^()]*[^() ]", str(refused.value))
    assert advice is not None
    assert subprocess.run(advice[0].split(), input=text, capture_output=True, check=True).stdout.decode() == "a café"

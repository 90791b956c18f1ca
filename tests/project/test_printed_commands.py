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

from reference_nodes._local.text_files import TextError, decode
from reference_nodes.cli.main import make_parser
from tests.support.printed_commands import COMMAND, ROOT, Printed, all_lines

VERBATIM_TEST = "tests/lan/test_printed.py::test_commands_work_as_printed"
"""Runs commands verbatim on freshly installed machines."""
SERVICE_TEST = "tests/lan/test_deploy.py::test_service_runs_and_restarts"
LAB_TEST = "tests/lab/test_printed_lab.py::test_commands_work_as_printed"
"""Runs the dsdplab commands, with small substitutes for large models."""
CLOUD_TEST = "tests/lan/test_cloud_machine.py::test_response_survives_a_dropped_link"
ALL_TESTS = "the tests themselves: whoever runs them has typed it"
RUN_BY = {
    "dsdp": VERBATIM_TEST,
    "dsdp demo": "tests/nodes/cli/test_demo.py::test_the_demo_finds_its_nodes_and_gives_the_same_text",
    "dsdp bench": LAB_TEST,
    "dsdp cache": "tests/nodes/cli/test_disk_cache.py::test_commands_delete_the_cache",
    "dsdp chat": "tests/nodes/cli/test_chat.py::test_a_conversation_is_remembered",
    "dsdp check": "tests/nodes/test_receipts.py::test_command_verifies_a_session_receipt",
    "dsdp models": "tests/nodes/cli/test_models_command.py::test_list_explain_remove",
    "dsdp pull": "tests/models/test_pull.py::test_pull_fetches_and_rounds_once",
    "dsdp qr": "tests/http/test_guests.py::test_dsdp_qr_shows_the_current_guest_url",
    "dsdp url": "tests/nodes/cli/test_services.py::test_a_named_service_with_a_full_log_can_be_administered",
    "dsdp rm": "tests/nodes/cli/test_everyday_commands.py::test_list_and_rm",
    "dsdp stop": "tests/nodes/cli/test_everyday_commands.py::test_stop_checks_the_model_and_then_stops_the_node",
    "dsdp sidecar": "tests/nodes/test_sidecar.py::test_command_supplies_drafts_and_survives_its_drafter",
    "dsdp profile": LAB_TEST,
    "dsdp record": LAB_TEST,
    "dsdp sim": LAB_TEST,
    "dsdp-conformance": "tests/suite/test_suite_cli.py::test_the_command_runs_as_a_module",
    "cp": SERVICE_TEST,
    "docker": SERVICE_TEST,
    "journalctl": SERVICE_TEST,
    "systemctl": SERVICE_TEST,
    "export": VERBATIM_TEST,
    "export HTTPS_PROXY=http://proxy.example.com:8888": CLOUD_TEST,
    "firewall-cmd": VERBATIM_TEST,
    "iconv": "tests/project/test_printed_commands.py::test_text_of_another_encoding_is_converted_as_advised",
    "make": ALL_TESTS,
    "pip": "tests/project/test_printed_commands.py::test_install_commands_are_valid",
    "pipx": "tests/project/test_installed.py::test_pipx_with_a_wheel",
    "uv": "tests/project/test_installed.py::test_uv_with_a_git_url",
    "python": "tests/project/test_printed_commands.py::test_printed_modules_exist",
    "python3": "tests/project/test_printed_commands.py::test_install_commands_are_valid",
    "reboot": VERBATIM_TEST,
    "ufw": VERBATIM_TEST,
    "unshare": ALL_TESTS,
    "hf": "huggingface_hub's own",
}
"""Tests by command prefix. The longest match wins."""
SPECIAL = {
    "--advertise 203.0.113.5": CLOUD_TEST,
    "--advertise wss://llm.example.com": CLOUD_TEST,
    "--interface wg0": CLOUD_TEST,
    "--roles client,drafter": "tests/lan/test_cloud_machine.py::test_restricted_token_joins_as_a_drafter",
    "wss://dsdp.example.com": "tests/lan/test_kubernetes.py::test_the_pods_serve_and_outlive_each_other",
    "--commit quorum": "tests/nodes/test_quorum_nodes.py::test_dsdp_run_finds_voters_and_survives_its_leader",
    "--draft-model http": "tests/models/test_translate.py::test_a_real_llama_server_drafts",
    "--layers ": "tests/nodes/test_pipeline_processes.py::test_each_machine_is_killed_mid_response",
    "--identity DIR": "tests/suite/test_suite_cli.py::test_issue_creates_credentials_for_both_sides",
    "--prompts": "tests/nodes/cli/test_chat.py::test_many_prompts_and_one_from_a_pipe",
    "--assist-prefill": ("tests/lan/test_placement_recovery.py::test_assisted_prefill_does_not_change_output"),
    "--receipt": "tests/nodes/test_receipts.py::test_command_verifies_a_session_receipt",
    "--schema": "tests/http/test_http_structured.py::test_responses_match_their_constraints",
    "< question": "tests/nodes/cli/test_chat.py::test_many_prompts_and_one_from_a_pipe",
}
"""Commands that need more than one or two machines. These entries take precedence."""


def words_of(line: str) -> list[str]:
    """Split a command, without leading environment variables. Brackets mark optional parts."""
    words = shlex.split(re.sub(r"[\[\]]", " ", line), comments=True)
    while words and re.match(r"[A-Z_]+=", words[0]):
        words.pop(0)
    return [words[0].rpartition("/")[2], *words[1:]] if words else []


def parts(printed: Printed) -> list[str]:
    """A line may hold several commands, one after another or joined by a pipe."""
    quoted = r"""(?:[^'"]|'[^']*'|"[^"]*")"""
    found = re.findall(rf"((?:(?! && | \| ){quoted})+)(?: && | \| |$)", printed.line)
    return [part.strip() for part in found if COMMAND.match(part.strip())]


def runner_of(line: str) -> str | None:
    words = words_of(line)
    if words[0] == "dsdp" and words[1:2] and RUN_BY.get(" ".join(words[:2])) == LAB_TEST:
        return LAB_TEST
    if words[0] == "dsdp" and (special := next((test for part, test in SPECIAL.items() if part in line), None)):
        return special
    return next((RUN_BY[name] for end in (3, 2, 1) if (name := " ".join(words[:end])) in RUN_BY), None)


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

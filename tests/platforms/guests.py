"""Checks to run with another platform's Python. All nodes listen only on loopback."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.platforms.locations import PLATFORMS, ROOT
from tests.support import processes
from tests.support.tiny_llama import SMALL, write_model

WINDOWS, ARM, OLD_X86 = (str(PLATFORMS / "bin" / f"python-{name}") for name in ("windows", "arm64", "x86"))
DSDP = ("-m", "reference_nodes.cli.main")
LOCAL_OPTIONS = ("--no-mdns", "--host", "127.0.0.1")
TIMEOUT_S = 3600
CASES_BY_LEVEL = {1: ["frame/*", "choice/*"], 2: ["transcript/*greedy*"], 3: ["*greedy"], 4: ["chaos/verifier-killed"]}


def native_path(python: str, path: Path) -> str:
    """Convert a path for that platform's Python."""
    return f"Z:{path}" if python == WINDOWS else str(path)


@contextmanager
def spawn(python: str, *args: str) -> Iterator[Any]:
    """Start a process that exits when stdin closes. Wine needs pipes for stdout and stderr."""
    moved = {
        name: native_path(python, Path(os.environ[name]))
        for name in ("DSDP_HOME", "HF_HUB_CACHE")
        if name in os.environ
    }
    streams = {"stdin": subprocess.PIPE, "stderr": subprocess.STDOUT, "encoding": "utf-8", "errors": "replace"}
    with processes.spawn([python, *args], cwd=ROOT, env=os.environ | moved, **streams) as process:
        yield process
        process.stdout.close()
        process.stdin.close()
        process.wait(TIMEOUT_S)


def run(python: str, *args: str) -> str:
    """The output of a command that has to succeed."""
    with spawn(python, *args) as process:
        output, _ = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 0, output
    return output


def run_json(python: str, *args: str) -> dict[str, Any]:
    """Return the JSON output of a dsdp command."""
    return json.loads(re.findall(r"^\{.*", run(python, *DSDP, *args, "--json"), re.M)[-1])


def wait_for_line(process: Any, pattern: str) -> re.Match[str]:
    output = ""
    for line in process.stdout:
        if found := re.search(pattern, line):
            return found
        output += line
    pytest.fail(f"it has ended without {pattern}:\n{output}")


def check_demo(python: str, *args: str) -> None:
    """Check that the default model's output matches this machine's, with and without drafts."""
    command = ["demo", "--temperature", "0.8", "--seed", "5", "--repeat", "1", *args]
    demo, here = run_json(python, *command), run_json(sys.executable, *command, "--no-mdns")
    assert demo["identical"] and demo["lost_nodes"] == []
    assert (demo["text"], demo["profile"]) == (here["text"], here["profile"])


def check_tests(python: str, tests: Sequence[str]) -> None:
    options = ["-p", "no:cacheprovider", "-n", "0", "-m", "not (slow or campaign or model)"]
    assert " passed" in run(python, "-m", "pytest", *options, *tests)


def check_level(python: str, own_name: str, level: int, folder: Path, patience: int) -> None:
    """Run sample conformance cases on the reference nodes.

    :param own_name: that Python's command on its own platform.
    :param patience: the factor for all timeouts.
    """
    adapter = f"{own_name} -m conformance.examples.python --nodes reference_nodes.door"
    args = [word for case in CASES_BY_LEVEL[level] for word in ("--case", case)]
    args += [
        "--level",
        str(level),
        "--seed",
        "1",
        "--patience",
        str(patience),
        "--json",
        native_path(python, folder / "report"),
    ]
    output = run(python, "-m", "conformance", "run", "--exec", adapter, *args)
    report = json.loads((folder / "report").read_text("utf-8"))
    assert {case["verdict"] for case in report["cases"]} == {"PASS"}, output


def check_cluster(python: str, tmp_path: Path) -> None:
    """It joins this machine as a pipeline stage and a drafter, gives this machine's tokens, and is drained."""
    linux, model, remote_home = (
        sys.executable,
        write_model(tmp_path / "small", SMALL),
        native_path(python, tmp_path / "theirs"),
    )
    run(linux, *DSDP, "init")
    with spawn(linux, *DSDP, "token", "--host", "127.0.0.1") as inviting:
        run(python, *DSDP, "join", "--home", remote_home, wait_for_line(inviting, r"dsdp-join-1-[a-z2-7-]+")[0])

    def serve(where: str, *args: str) -> tuple[Any, str]:
        common = [
            "--model",
            native_path(where, model),
            "--cache-tokens",
            "2048",
            "--json",
            "--until-eof",
            *LOCAL_OPTIONS,
        ]
        node = nodes.enter_context(spawn(where, *DSDP, "serve", *common, *args))
        return node, f"127.0.0.1:{json.loads(wait_for_line(node, '^.*event.: .ready.*')[0])['port']}"

    def tokens(peer: str) -> list[int]:
        options = ["--raw", "-n", "24", "-t", "0.8", "--seed", "5", "t1 t2 t1 t2 t1"]
        return run_json(linux, "run", "--no-mdns", "--peer", peer, "--model", str(model), *options)["token_ids"]

    with ExitStack() as nodes:
        whole = tokens(serve(linux, "--roles", "leader,verifier")[1])
    with ExitStack() as nodes:
        stage_args = ["--layers", "2:", "--roles", "drafter", "--draft-model", "ngram"]
        stage, address = serve(python, "--home", remote_home, *stage_args)
        head, address = serve(linux, "--layers", "0:2", "--peer", address)
        wait_for_line(head, r'"serves".*"models": \["')
        assert tokens(address) == whole and len(whole) == 24
        assert run_json(python, "drain", "--home", remote_home)["drained"]
        assert stage.wait(TIMEOUT_S) == 0

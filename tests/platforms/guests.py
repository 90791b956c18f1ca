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
from tests.support.tiny_llama import SMALL, write_model

WINDOWS, ARM, OLD_X86 = (str(PLATFORMS / "bin" / f"python-{name}") for name in ("windows", "arm64", "x86"))
DSDP = ("-m", "reference_nodes.cli.main")
ALONE = ("--no-mdns", "--host", "127.0.0.1")
HANG = 3600
RUNGS = {1: ["frame/*", "choice/*"], 2: ["transcript/*greedy*"], 3: ["*greedy"], 4: ["chaos/verifier-killed"]}


def at(python: str, path: Path) -> str:
    """Convert a path for that platform's Python."""
    return f"Z:{path}" if python == WINDOWS else str(path)


@contextmanager
def started(python: str, *words: str) -> Iterator[Any]:
    """Start a process that exits when stdin closes. Wine needs pipes for stdout and stderr."""
    moved = {name: at(python, Path(os.environ[name])) for name in ("DSDP_HOME", "HF_HUB_CACHE") if name in os.environ}
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [python, *words], cwd=ROOT, env=os.environ | moved, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT,
        encoding="utf-8", errors="replace",
    ) as process:  # fmt: skip
        try:
            yield process
        except BaseException:
            process.kill()
            raise


def run(python: str, *words: str) -> str:
    """The output of a command that has to succeed."""
    with started(python, *words) as process:
        said, _ = process.communicate(timeout=HANG)
    assert process.returncode == 0, said
    return said


def answer(python: str, *words: str) -> dict[str, Any]:
    """Return the JSON output of a dsdp command."""
    return json.loads(re.findall(r"^\{.*", run(python, *DSDP, *words, "--json"), re.M)[-1])


def until(process: Any, pattern: str) -> re.Match[str]:
    said = ""
    for line in process.stdout:
        if found := re.search(pattern, line):
            return found
        said += line
    pytest.fail(f"it has ended without {pattern}:\n{said}")


def check_demo(python: str, *words: str) -> None:
    """Check that the default model's output matches this machine's, with and without drafts."""
    asked = ["demo", "--temperature", "0.8", "--seed", "5", "--repeat", "1", *words]
    demo, here = answer(python, *asked), answer(sys.executable, *asked, "--no-mdns")
    assert demo["identical"] and demo["lost_nodes"] == []
    assert (demo["text"], demo["profile"]) == (here["text"], here["profile"])


def check_tests(python: str, tests: Sequence[str]) -> None:
    options = ["-p", "no:cacheprovider", "-n", "0", "-m", "not (slow or campaign or model)"]
    assert " passed" in run(python, "-m", "pytest", *options, *tests)


def check_rung(python: str, own_name: str, rung: int, folder: Path, patience: int) -> None:
    """Run sample conformance cases on the reference nodes. `own_name` is that Python's command on its own platform."""
    testee = f"{own_name} -m conformance.examples.python --nodes reference_nodes.door"
    words = [word for case in RUNGS[rung] for word in ("--case", case)]
    words += ["--rung", str(rung), "--seed", "1", "--patience", str(patience), "--json", at(python, folder / "report")]
    said = run(python, "-m", "conformance", "run", "--exec", testee, *words)
    report = json.loads((folder / "report").read_text("utf-8"))
    assert {case["verdict"] for case in report["cases"]} == {"PASS"}, said


def check_cluster(python: str, tmp_path: Path) -> None:
    """It joins this machine as a pipeline stage and a drafter, gives this machine's tokens, and is drained."""
    linux, model, theirs = sys.executable, write_model(tmp_path / "small", SMALL), at(python, tmp_path / "theirs")
    run(linux, *DSDP, "init")
    with started(linux, *DSDP, "token", "--host", "127.0.0.1") as inviting:
        run(python, *DSDP, "join", "--home", theirs, until(inviting, r"dsdp-join-1-[a-z2-7-]+")[0])

    def serve(where: str, *words: str) -> tuple[Any, str]:
        common = ["--model", at(where, model), "--cache-tokens", "2048", "--json", "--until-eof", *ALONE]
        node = nodes.enter_context(started(where, *DSDP, "serve", *common, *words))
        return node, f"127.0.0.1:{json.loads(until(node, '^.*event.: .ready.*')[0])['port']}"

    def tokens(peer: str) -> list[int]:
        how = ["--raw", "-n", "24", "-t", "0.8", "--seed", "5", "t1 t2 t1 t2 t1"]
        return answer(linux, "run", "--no-mdns", "--peer", peer, "--model", str(model), *how)["token_ids"]

    with ExitStack() as nodes:
        whole = tokens(serve(linux, "--roles", "leader,verifier")[1])
    with ExitStack() as nodes:
        part = ["--layers", "2:", "--roles", "drafter", "--draft-model", "ngram"]
        stage, address = serve(python, "--home", theirs, *part)
        head, address = serve(linux, "--layers", "0:2", "--peer", address)
        until(head, r'"serves".*"models": \["')
        assert tokens(address) == whole and len(whole) == 24
        assert answer(python, "drain", "--home", theirs)["drained"]
        assert stage.wait(HANG) == 0

"""Windows, as far as Wine is one: setup/windows.sh. All nodes listen on loopback alone."""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.backend_models import SMALL, write_model
from tests.platforms.place import PLATFORMS, ROOT

pytestmark = pytest.mark.platforms

WINDOWS = str(PLATFORMS / "bin" / "python-windows")
THEIR_PYTHON = f"Z:{PLATFORMS}/windows/python.exe".replace("/", "\\")
DSDP = ("-m", "reference_nodes.cli.main")
ALONE = ("--no-mdns", "--host", "127.0.0.1")
HANG = 1800


@pytest.fixture(scope="module", autouse=True)
def wine() -> Iterator[None]:
    """One process keeps Wine's server, which else starts anew for each command."""
    assert Path(WINDOWS).exists(), "run tests/platforms/setup/windows.sh first"
    with started(WINDOWS, "-S", "-c", "print(flush=True); input()") as keeper:
        keeper.stdout.readline()
        yield
        subprocess.run([WINDOWS, "--stop"])


@pytest.fixture(autouse=True)
def nothing_of_this_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith(("HF_", "PYTEST_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_CACHE", str(PLATFORMS / "hub"))
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))


def at(python: str, path: Path) -> str:
    """A path as that Python knows it."""
    return f"Z:{path}" if python == WINDOWS else str(path)


@contextmanager
def started(python: str, *words: str) -> Iterator[Any]:
    """A process that ends with its input. Wine needs pipes for both outputs."""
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
    """What a command of dsdp says in JSON."""
    return json.loads(re.findall(r"^\{.*", run(python, *DSDP, *words, "--json"), re.M)[-1])


def until(process: Any, pattern: str) -> re.Match[str]:
    said = ""
    for line in process.stdout:
        if found := re.search(pattern, line):
            return found
        said += line
    pytest.fail(f"it has ended without {pattern}:\n{said}")


def test_the_demo_converts_the_default_model_and_says_what_linux_says(tmp_path: Path) -> None:
    demo = answer(WINDOWS, "demo", "--max-tokens", "16", "--temperature", "0.8", "--seed", "5")
    assert demo["identical"] and demo["accepted"] > 0 and demo["lost_nodes"] == []
    assert list((tmp_path / "home" / "models").glob(".work-*")) == []
    alone = answer(sys.executable, "demo", "--max-tokens", "16", "--temperature", "0.8", "--seed", "5", "--no-mdns")
    assert (demo["text"], demo["profile"]) == (alone["text"], alone["profile"])


FILES = [
    "tests/test_systems.py",
    "tests/test_pull.py",
    "tests/test_hub_layers.py",
    "tests/test_hub.py::test_gguf_files_by_quantisation",
    "tests/test_hub.py::test_a_client_reads_the_beginning_of_a_gguf_file",
    "tests/test_kept_forms.py::test_a_file_is_known_by_more_than_its_size_and_date",
    "tests/models/test_grammar_workers.py::test_workers_are_used_again_and_leave_with_their_matchers",
]


@pytest.mark.parametrize("tests", [["tests/core"], FILES], ids=["core", "files and processes"])
def test_tests_pass_there(tests: Sequence[str]) -> None:
    options = ["-p", "no:cacheprovider", "-n", "0", "-m", "not (slow or campaign or model)"]
    assert " passed" in run(WINDOWS, "-m", "pytest", *options, *tests)


@pytest.mark.parametrize(
    ("rung", "cases"),
    [(1, ["frame/*", "choice/*"]), (2, ["transcript/*greedy*"]), (3, ["*greedy"]), (4, ["chaos/verifier-killed"])],
)
def test_a_rung_of_the_suite(tmp_path: Path, rung: int, cases: Sequence[str]) -> None:
    testee = f"{THEIR_PYTHON} -m conformance.examples.python --nodes reference_nodes.door"
    chosen = [word for case in cases for word in ("--case", case)]
    words = ["--rung", str(rung), *chosen, "--seed", "1", "--patience", "6", "--json", at(WINDOWS, tmp_path / "report")]
    said = run(WINDOWS, "-m", "conformance", "run", "--exec", testee, *words)
    report = json.loads((tmp_path / "report").read_text("utf-8"))
    assert {case["verdict"] for case in report["cases"]} == {"PASS"}, said


def test_windows_joins_linux_as_a_stage_that_gives_its_tokens_and_is_drained(tmp_path: Path) -> None:
    linux, model, theirs = sys.executable, write_model(tmp_path / "small", SMALL), at(WINDOWS, tmp_path / "theirs")
    run(linux, *DSDP, "init")
    with started(linux, *DSDP, "token", "--host", "127.0.0.1") as inviting:
        run(WINDOWS, *DSDP, "join", "--home", theirs, until(inviting, r"dsdp-join-1-[a-z2-7-]+")[0])

    def serve(python: str, *words: str) -> tuple[Any, str]:
        common = ["--model", at(python, model), "--cache-tokens", "2048", "--json", "--until-eof", *ALONE]
        node = nodes.enter_context(started(python, *DSDP, "serve", *common, *words))
        return node, f"127.0.0.1:{json.loads(until(node, '^.*event.: .ready.*')[0])['port']}"

    def tokens(peer: str) -> list[int]:
        how = ["--raw", "-n", "24", "-t", "0.8", "--seed", "5", "t1 t2 t1 t2 t1"]
        return answer(linux, "run", "--no-mdns", "--peer", peer, "--model", str(model), *how)["token_ids"]

    with ExitStack() as nodes:
        whole = tokens(serve(linux, "--roles", "leader,verifier")[1])
    with ExitStack() as nodes:
        part = ["--layers", "2:", "--roles", "drafter", "--draft-model", "ngram"]
        stage, address = serve(WINDOWS, "--home", theirs, *part)
        head, address = serve(linux, "--layers", "0:2", "--peer", address)
        until(head, r'"serves".*"models": \["')
        assert tokens(address) == whole and len(whole) == 24
        assert answer(WINDOWS, "drain", "--home", theirs)["drained"]
        assert stage.wait(HANG) == 0


def test_the_script_of_the_task_starts_a_failed_node_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a stand-in for dsdp.exe, made as pip makes the real one, that fails at its first start."""
    program = (
        "import os, sys; print(*sys.argv[1:], os.environ['HF_HOME'])\n"
        "mark = os.environ['DSDP_HOME'] + '/mark'; os.path.exists(mark) or sys.exit(os.mkdir(mark) or 1)"
    )
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
        archive.writestr("__main__.py", program)
    (wheel,) = (PLATFORMS / "windows" / "Lib" / "ensurepip").rglob("pip-*.whl")
    launcher = zipfile.Path(wheel, "pip/_vendor/distlib/t64.exe").read_bytes()
    folder = tmp_path / "Program Files"
    for each in (folder / "Scripts", tmp_path / "dsdp"):
        each.mkdir(parents=True)
    (folder / "Scripts" / "dsdp.exe").write_bytes(launcher + f"#!{THEIR_PYTHON}\n".encode() + packed.getvalue())
    script = shutil.copy(ROOT / "deploy" / "dsdp-task.cmd", folder)
    data, script = (at(WINDOWS, each).replace("/", "\\") for each in (tmp_path, Path(script)))
    start = f"import os, subprocess; os.environ['ProgramData'] = {data!r}; subprocess.run([{script!r}], check=True)"
    run(WINDOWS, "-c", start)
    log = (tmp_path / "dsdp" / "dsdp.log").read_text("utf-8")
    assert log.splitlines() == 2 * [f"up --unattended {data}\\dsdp\\huggingface"]

"""Run the documented `bench`, `sim`, `profile` and `record` commands.

Each docs page gets a folder with the files that its commands use. Two-layer models replace the large SmolLM2 models.
`make slow` shortens the long simulations, and `make campaign` runs them verbatim.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

from dsdplab.bench._random_families import Widths, write_qwen
from tests.lab.stub_models import write_family
from tests.project.command_runners import LAB_TEST, runner_of
from tests.support.http_node import http_server
from tests.support.live_nodes import TARGET
from tests.support.printed_commands import ROOT, Printed, all_lines
from tests.support.processes import spawn

pytestmark = [pytest.mark.slow, pytest.mark.model]

PLACEHOLDER = re.compile(r"\b[A-Z]{2,}\b|\.\.\.")
"""A placeholder, which a command quoted in a sentence may contain."""
TOO_SLOW = re.compile(r"sim paper(?! --quick)")
"""The full run prints nothing until its first cell finishes. `--quick` produces the same tables."""
DATA_FILE = re.compile(r"[\w-]+\.(?:jsonl?|csv)\b")
# Commands from code blocks and help texts, and inline mentions in the guides that have no placeholder.
DOCUMENTED_COMMANDS = [
    each
    for each in sorted(all_lines(messages=False), key=lambda each: each.line)
    if runner_of(each.line) == LAB_TEST
    and (each.whole or (each.where.endswith(".md") and not PLACEHOLDER.search(each.line)))
    if "--cluster" not in each.line  # It needs a running cluster.
    if not TOO_SLOW.search(each.line) and len(each.line.split()) > 2  # shorter ones refer to a command group
]
DISTINCT_COMMANDS = sorted(
    {each.line: each for each in DOCUMENTED_COMMANDS}.values(), key=lambda each: DATA_FILE.findall(each.line)
)
"""Commands that use the same file are adjacent, so that one worker writes it once for all of them."""
LONG_RUNNING = re.compile(r"dsdp (bench|profile|sim (swarm|explore|mutants))\b|times=1,10,100")
"""These take minutes, so they get Ctrl-C after starting. Other tests run short versions to completion."""
LONG_SIMULATION = re.compile(r"dsdp sim (sweep \S+|run (evening-peak|system-prompt|edge-cloud))")
SHORT_RUN_OPTIONS = "--duration 5 --set warmup=0"
SHORT_COMMANDS = [each for each in DISTINCT_COMMANDS if "sim paper" not in each.line]
"""No option shortens `sim paper --quick` further. test_plan_paper.py runs it on a small fleet."""
FULL_LENGTH_COMMANDS = [
    each for each in DISTINCT_COMMANDS if LONG_SIMULATION.search(each.line) or re.search("sim (plot|paper)", each.line)
]
MISSING_REQUIREMENT = "this benchmark needs"
"""The error with which a benchmark exits when a requirement is missing."""
ERROR_LINE = re.compile(r"dsdp \w+: |usage: |Traceback ")
"""A command that starts with an error gets no Ctrl-C, which would replace its exit status."""
INTERRUPT_RETRY_S = 60
OUTPUT_OPTION = r"(?:-o|--out|--rows|--over-time|>) "
SERVER_URL = re.compile(r"http://[\w.]+:\d+")
"""Each is replaced by a server that the test starts, because a developer's own may listen on the printed port."""
QUESTIONS = '{"prompt": "Why is the sky blue?"}\n{"prompt": "Name three kinds of fruit."}\n'
SETUP_COMMANDS = [Printed(f"dsdp sim run lan-laptops --json > {name}.json", "") for name in ("before", "after")]
"""Commands that create files that the docs assume to exist."""


def page_of(printed: Printed) -> str:
    return "help" if printed.where.endswith("--help") else printed.where


class Workspace:
    """The folders and environment in which documented commands run."""

    def __init__(self, folder: Path, shorten: bool) -> None:
        self._folder = folder
        self._shorten = shorten
        self._completed: dict[tuple[str, str], tuple[int, str]] = {}
        self._environment = {
            **os.environ,
            **write_family(folder / "home", folder / "cache"),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }

    def _page(self, name: str) -> Path:
        """A page's folder."""
        folder = self._folder / name.replace("/", "-")
        if not folder.exists():
            folder.mkdir()
            plan = ROOT / "dsdplab" / "simulator"
            scenario = re.search(r"^```toml\n(.*?)^```$", (plan / "README.md").read_text("utf-8"), re.M | re.S)
            assert scenario is not None
            (folder / "my.toml").write_text(scenario[1])
            (folder / "questions.jsonl").write_text(QUESTIONS)
            write_qwen(folder / "my-model.gguf", Widths(4, 256, 2, 1, 1, 2, 256, 1024), head=True)
            shutil.copy(plan / "plan" / "machines" / "office.toml", folder / "my-machines.toml")
        return folder

    def run(self, printed: Printed, page: str, whole: bool = False) -> tuple[int, str]:
        """Run a command after the documented commands that create its inputs. Return its exit status and output.

        :param whole: wait for completion even if the command is long-running.
        """
        line, folder = printed.line, self._page(page)
        if (line, page) in self._completed:  # It has already run, to create another command's input.
            return self._completed[line, page]
        for name in DATA_FILE.findall(re.sub(OUTPUT_OPTION + r"\S+", "", line)):
            if not (folder / name).exists():
                writers = [
                    each
                    for each in [*DOCUMENTED_COMMANDS, *SETUP_COMMANDS]
                    if re.search(OUTPUT_OPTION + re.escape(name), each.line)
                ]
                assert writers, f"no printed command writes {name}"
                writers.sort(key=lambda each: page_of(each) == "help")  # a guide builds on another guide
                writer = min(writers, key=lambda each: (page_of(each) != page, "--quick" not in each.line))
                code, output = self.run(writer, page, whole=True)
                assert code == 0, output
                self._completed[writer.line, page] = code, output
        if self._shorten:
            line = LONG_SIMULATION.sub(rf"\g<0> {SHORT_RUN_OPTIONS}", line)
        environment = dict(self._environment)
        if "--live" in line:
            del environment["OMP_NUM_THREADS"]  # Each of two machines needs a core.
        with spawn(
            ["bash", "-c", f"exec {line}"], cwd=folder, env=environment, text=True, start_new_session=True,
            stderr=subprocess.STDOUT, preexec_fn=_restore_sigint,
        ) as process:  # fmt: skip
            first_line = ""
            if LONG_RUNNING.search(line) and not whole:
                first_line = process.stdout.readline()
                if process.poll() is None and not ERROR_LINE.match(first_line):
                    output = _interrupt(process)
                    return process.returncode, first_line + output
            output, _ = process.communicate()
        return process.returncode, first_line + output


def _interrupt(process: subprocess.Popen[str]) -> str:
    """Press Ctrl-C and return the output. Press it again if needed: importing `numpy.random` can swallow the first."""
    os.killpg(process.pid, signal.SIGINT)
    # With a timeout, `communicate` would skip the output that `readline` has buffered.
    retry = threading.Timer(INTERRUPT_RETRY_S, os.killpg, (process.pid, signal.SIGINT))
    retry.start()
    try:
        return process.communicate()[0]
    finally:
        retry.cancel()


def _restore_sigint() -> None:
    """Restore SIGINT handling, which background jobs and their children ignore."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="module")
def workspace(tmp_path_factory: pytest.TempPathFactory) -> Workspace:
    return Workspace(tmp_path_factory.mktemp("printed"), shorten=True)


@pytest.fixture(scope="module")
def verbatim_workspace(tmp_path_factory: pytest.TempPathFactory) -> Workspace:
    return Workspace(tmp_path_factory.mktemp("verbatim"), shorten=False)


@pytest.mark.parametrize("printed", SHORT_COMMANDS, ids=lambda each: each.line)
def test_commands_work_as_printed(workspace: Workspace, printed: Printed, tmp_path_factory) -> None:
    check_command(workspace, printed, tmp_path_factory)


@pytest.mark.campaign
@pytest.mark.parametrize("printed", FULL_LENGTH_COMMANDS, ids=lambda each: each.line)
def test_simulations_work_at_full_length(verbatim_workspace: Workspace, printed: Printed, tmp_path_factory) -> None:
    check_command(verbatim_workspace, printed, tmp_path_factory)


def check_command(workspace: Workspace, printed: Printed, tmp_path_factory) -> None:
    with ExitStack() as servers:

        def start_server(_):
            return servers.enter_context(http_server(tmp_path_factory.mktemp("server"), TARGET)).address

        line = SERVER_URL.sub(start_server, printed.line)
        code, output = workspace.run(Printed(line, printed.where), page_of(printed))
    # Ctrl-C can arrive when a command is already exiting, and Python then reports it itself.
    during_exit = r"(?s)Exception ignored in( atexit|: <module 'threading').*?KeyboardInterrupt"
    assert "Traceback" not in re.sub(during_exit, "", output), output
    if code and MISSING_REQUIREMENT in output:
        pytest.skip(output.splitlines()[0])
    elif code == 2 and re.search("bench vllm|--engine vllm", printed.line):
        assert "vLLM is not installed here: run `make vllm`" in output
    elif "--mutant" in printed.line:  # a planted bug that is found
        assert code == 1, output
    else:
        assert code in ((0, 130, -signal.SIGINT) if LONG_RUNNING.search(printed.line) else (0,)), output

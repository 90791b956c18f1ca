"""Follow a guide on test machines: run its commands and Python examples as printed, and compare the output."""

import contextlib
import re
import shlex
import sys
from pathlib import Path

from tests.lan.fresh_machines import ROOT, FreshMachines
from tests.lan.namespaces import open_namespaces
from tests.support.manual import output_patterns, section
from tests.support.printed_commands import BLOCK
from tests.support.waiting import block_until

COMMAND_LINE = re.compile(r"(?m)^(?:(\w+)\$ +)?(\S.*?)(?: +# .*)?$")
READY = {"up": "Press Ctrl-C", "serve": "  discovery "}
"""What a command prints once its node runs."""
ONLY_TIMING_PROBLEMS = re.compile(r"(.*), but there are problems\.\n(?:  .* is (?:slow|too slow|busy)\b.*\n)+\n")
"""A status whose machines share their cores with other tests."""
TIMEOUT_S = 600.0
RUN_PYTHON = """
import ast, asyncio, sys
result = eval(compile(sys.argv[1], "guide", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {"__name__": "__main__"})
result and asyncio.run(result)
"""


class GuideReader(FreshMachines):
    """The machines `one` and `two`, with empty homes. A command without a prompt runs on `one`."""

    def __init__(self, lan, folder, stack, memory, gpu_bytes):
        super().__init__(lan, folder, stack, memory)
        self.nodes = {}
        """The terminal of each machine's node."""
        self.up_options = ""
        """What is appended to each `dsdp up`."""
        self.exit_codes = {}
        """The commands that do not exit with 0."""
        self._used_tokens = set()
        self.hub, self.bin = folder / "hub", folder / "bin"
        self.hub.mkdir(exist_ok=True)
        self.bin.mkdir()
        self.serve_hub(self.hub, stack)
        module = f"tests.support.mock_gpu {gpu_bytes}" if gpu_bytes else "reference_nodes.cli.main"
        self.install("dsdp", f'exec {sys.executable} -m {module} "$@"')
        for environment in self.environment.values():
            environment |= {"PATH": f"{self.bin}:/usr/sbin:/usr/bin:/bin", "PYTHONPATH": str(ROOT)}

    def command(self, machine):
        enter = f'hostname {machine} && cd "$0" && exec "$@"'
        return [*super().command(machine), "unshare", "--uts", "sh", "-c", enter, str(self.folder)]

    def install(self, name, script):
        (self.bin / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.bin / name).chmod(0o755)

    def publish(self, name, source):
        """Put a model's files on the hub, under the name that a guide uses."""
        (self.hub / name).mkdir(parents=True)
        for file in Path(source).iterdir():
            if file.name != "dsdp-model.json":
                (self.hub / name / file.name).symlink_to(file.resolve())

    def follow(self, page, *titles):
        """Follow these sections of a page, without their subsections. Return the last command's terminal."""
        program, terminals = "", []
        for title in titles:
            blocks = BLOCK.findall(section(page, title, subsections=False))
            assert blocks, f"{page} has no example under {title!r}"
            for language, block in blocks:
                if language in ("", "sh"):
                    lines = COMMAND_LINE.findall(block)
                    terminals = [self.enter(machine or "one", line) for machine, line in lines]
                elif language == "python":
                    program += block
                    terminals = [self.enter("one", shlex.join([sys.executable, "-c", RUN_PYTHON, program]))]
                elif language == "text":
                    self._check_output(block, terminals)
        return terminals[-1]

    def enter(self, machine, line):
        """Run a command until it exits, or until its node is ready."""
        if "TOKEN" in line:
            line = line.replace("TOKEN", self._new_token())
        words = line.split()
        terminal = self.shell(machine, f"exec {line} {self.up_options if words[1] == 'up' else ''}", {})
        terminal.machine, terminal.line = machine, line
        is_running = machine in self.nodes and not self.nodes[machine].over
        if words[0] == "dsdp" and words[1] in READY and not is_running:
            terminal.wait_for_output(READY[words[1]], TIMEOUT_S)
            self.nodes[machine] = terminal
        else:
            terminal.wait_for_exit(self.exit_codes.get(line, 0))
        return terminal

    def _new_token(self):
        def unused():
            return {*re.findall(r"dsdp up (dsdp-join-\S+)\n", "".join(self.nodes["one"].lines))} - self._used_tokens

        (token,) = block_until(unused, what="the first machine prints a new token")
        self._used_tokens.add(token)
        return token

    def _check_output(self, block, terminals):
        """A node may print the lines later, and so may another `dsdp status`."""
        # A node's output is a pipe here, so its URL has no admin key.
        patterns = output_patterns(re.sub(r"(web UI +\S+)/#key=", r"\1", block))

        def missing():
            text = "".join(line for each in terminals for line in each.lines)
            text = ONLY_TIMING_PROBLEMS.sub(r"All is well: \1.\n\n", text)
            return [pattern for pattern in patterns if not re.search(pattern, text)], text

        def is_complete():
            if missing()[0] and terminals[-1].line == "dsdp status":
                terminals[-1] = self.enter(terminals[-1].machine, "dsdp status")
            return not missing()[0] or all(each.over and each.line != "dsdp status" for each in terminals)

        with contextlib.suppress(AssertionError):  # The next line says more than a timeout.
            block_until(is_complete)
        absent, text = missing()
        assert text.strip() and not absent, f"{absent} is not in:\n{text}"


@contextlib.contextmanager
def open_reader(folder, memory=None, gpu_bytes=None):
    """Yield a reader whose two machines each have this much memory, and a mock GPU of this size."""
    with open_namespaces(("one", "two"), None) as lan, contextlib.ExitStack() as stack:
        yield GuideReader(lan, folder, stack, memory and dict.fromkeys(lan.machines, memory), gpu_bytes)

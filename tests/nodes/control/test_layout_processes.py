"""A sample of random layouts with real `dsdp up` processes, a GGUF file, both engines and pools, on loopback."""

import json
import os
import re
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from random import Random

import httpx
import pytest

from dsdplab.bench.chromium import Browser, find_chromium
from dsdpmodels.files.models_store import PULLABLE
from tests.nodes.control.layouts import SHORT_CONTEXT, commands_in, draw_layout, draw_pool
from tests.nodes.control.up_processes import until
from tests.support import tiny_gguf
from tests.support.ports import free_ports
from tests.support.processes import DSDP, spawn
from tests.support.releases import ROOT
from tests.support.samples import sampled

pytest.importorskip("xllamacpp")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.name != "posix", reason="it needs SIGSTOP")]

ENGINES = {"builtin": "own", "llama.cpp": "llama.cpp"}
FIRST_POOL_SEED = 12
TEMPLATE = "{% for m in messages %}{{ m.content }}{% endfor %}"


class Process:
    """One node. The nodes of a host share its data directory."""

    def __init__(self, spec, folder, stack):
        self.spec, self._stack = spec, stack
        self.home, self._log = folder / spec.host, folder / f"{spec.name}.log"
        self.home.mkdir(exist_ok=True)
        self.http, self.port, *_ = free_ports(4)
        env = {"DSDP_HOME": str(self.home), "HF_HOME": str(self.home / "hf"), "HF_HUB_OFFLINE": "1"}
        self._options = {"cwd": ROOT, "env": os.environ | env, "stdin": subprocess.DEVNULL, "stderr": subprocess.STDOUT}

    @property
    def output(self):
        return self._log.read_text()

    def start(self, *words):
        with self._log.open("w") as log:
            self.process = self._stack.enter_context(spawn([*DSDP, *map(str, words)], stdout=log, **self._options))
        until(lambda: "Ctrl-C" in self.output or self.process.poll() is not None)
        assert self.process.poll() is None, self.output

    def join(self, words, model, is_pooled):
        spec = self.spec
        words = [*words, "--interface", "127.0.0.1", "--no-mdns", "--port", self.port, "--http", self.http]
        words += ["--threads", 1, "--draft-model", "ngram", "--max-context", spec.max_context]
        words += ["--engine", ENGINES[spec.engine], *(["--roles", spec.roles] if spec.roles else [])]
        words += ["--pool", "always"] if is_pooled and spec.engine == "llama.cpp" and not spec.roles else []
        words += ["--name", spec.name] if spec.name != spec.host else []
        if spec.has_files and spec.name == spec.host:
            words += ["--model", shutil.copy(model, self.home)]
        self.start(*words)

    def run(self, *words):
        return subprocess.run([*DSDP, *words], stdout=subprocess.PIPE, text=True, check=False, **self._options)

    def answers(self, num_prompt_tokens=3):
        body = {"prompt": [70] * num_prompt_tokens, "max_tokens": 8, "ignore_eos": True}
        url = f"http://127.0.0.1:{self.http}/v1/completions"
        return httpx.post(url, json=body, timeout=200, trust_env=False).is_success


def write_model(path, layers):
    keys = {"general.architecture": "llama", **tiny_gguf.llama_fields(layers=layers), **tiny_gguf.byte_level_fields()}
    keys |= {"tokenizer.chat_template": TEMPLATE, "llama.context_length": 512}
    return tiny_gguf.write_contents(path, keys, tiny_gguf.llama_tensors(layers=layers), "Q8_0")


def settled_status(first, num_nodes, is_pooled):
    """Return the first machine's `up` section once all nodes agree on it, and none is loading."""

    def settled():
        sections = [each["up"] for each in json.loads(first.run("status", "--json").stdout)["nodes"] if "up" in each]
        claims = [[{**loss, "machine": ""} for loss in each["survival"]["losses"]] for each in sections]
        is_agreed = all(each == claims[0] for each in claims) and len(sections[0]["elsewhere"]) == num_nodes - 1
        # The model is so small that every node without pinned roles loads it.
        is_final = all(
            each["placement"]["pinned"] or (each["placement"]["holds"] and each["placement"]["ready"])
            for each in sections
        )
        if is_pooled:
            is_final = all(each["pool"] and each["pool"]["ready"] for each in sections)
        is_idle = not any(each["doing"] or not each["placement"]["probed"] for each in sections)
        return is_agreed and is_final and is_idle and (claims[0] or sections[0]["trouble"]) and sections[0]

    return until(settled)


def run_printed_commands(node, folder):
    """Run all that the node and `dsdp status` have printed, except those that need the hub, a restart or a token."""
    for words in commands_in(node.output + node.run("status").stdout):
        needs_hub = any(word.partition(":")[0] in PULLABLE or "/" in word for word in words)
        if needs_hub or {"--roles", "--forget", "PATH", "TOKEN"} & set(words) or words[-1].startswith("dsdp-join"):
            continue
        done = node.run(*(str(folder / f"{node.spec.name}.backup") if word == "FILE" else word for word in words))
        assert done.returncode == 0, (words, done.stdout)


PAGE_JS = """(() => {
    const texts = (selector) => [...document.querySelectorAll(selector)].map((each) => each.textContent);
    return [texts("#headline, #problems li"), texts("#nodes li:not(.lost) b").sort(), texts("#nodes .lost b").sort()];
})()"""


def check_page_agrees_with_status(tab, node):
    """Wait until a node's web UI has the headline, problems and machines that `dsdp status` prints on its host."""

    def agrees():
        lines, machines = node.run("status").stdout.replace("`", "").split("\n\n")[:2]
        rows = [re.split(r"\s{2,}", row.strip(), maxsplit=1) for row in machines.splitlines()]
        lost = sorted(name for name, state in rows if state.startswith("is not connected"))
        connected = sorted(name for name, _ in rows if name not in lost)
        headline, *problems = map(str.strip, lines.splitlines())
        (shown_headline, *shown_problems), *cards = tab.js(PAGE_JS)
        printed, shown = [headline, sorted(problems), connected, lost], [shown_headline, sorted(shown_problems), *cards]
        print(f"{node.spec.name}: status {printed}\n{node.spec.name}: page   {shown}")
        return lost and shown == printed

    until(agrees)


@pytest.mark.parametrize("seed", sampled(range(18), 0, 1, FIRST_POOL_SEED))
def test_status_is_true_with_real_processes(tmp_path, record_property, seed):
    rng, is_pooled = Random(f"real layout {seed}"), seed >= FIRST_POOL_SEED
    layout = draw_pool(rng) if is_pooled else draw_layout(rng, real=True)
    model = write_model(tmp_path / "m.gguf", 6 if is_pooled else 1)
    print(*layout.nodes, sep="\n")
    with ExitStack() as stack:
        first, *others = nodes = [Process(spec, tmp_path, stack) for spec in layout.nodes]
        first.join(["up"], model, is_pooled)
        for number, node in enumerate(others):
            tokens = until(lambda: re.findall(r"dsdp (up dsdp-join\S+)\n", first.output)[number:])  # noqa: B023
            node.join(tokens[0].split(), model, is_pooled)
        if (section := settled_status(first, len(nodes), is_pooled))["trouble"]:
            assert not first.answers()
            assert ["up", "--forget", "roles"] in commands_in(section["trouble"])
            nodes[-1].process.terminate()
            nodes[-1].process.wait()
            (restart,) = [
                words for words in commands_in(nodes[-1].output) if words[0] == "up" and "--model" not in words
            ]
            nodes[-1].start(*restart, "--forget", "roles")
        for node in nodes:
            until(node.answers)
            run_printed_commands(node, tmp_path)

        losses = settled_status(first, len(nodes), is_pooled)["survival"]["losses"]
        ports = {
            x["node"]: int(x["address"].rpartition(":")[2])
            for x in json.loads(first.run("status", "--json").stdout)["nodes"]
        }
        hosts = {node.spec.host for node in nodes}
        assert len(losses) == len(hosts)
        by_port = sorted(
            losses, key=lambda each: [node.port for node in nodes].index(min(map(ports.get, each["nodes"])))
        )
        (loss,) = rng.choices(by_port, [1 if each["outcome"] == "continues" else 9 for each in by_port])
        record_property("loss", (loss["outcome"], loss["cause"], loss["max_context"], loss["same_tokens"]))
        lost = [node for node in nodes if node.port in map(ports.get, loss["nodes"])]
        rest = [node for node in nodes if node not in lost]
        had_long_context = first.answers(SHORT_CONTEXT + 10)
        browser = find_chromium() and stack.enter_context(Browser(find_chromium()))
        tabs = {node: browser.new_tab() for node in rest} if browser else {}
        for node, tab in tabs.items():
            tab.visit(f"http://127.0.0.1:{node.http}/")
            tab.until("document.querySelector('#nodes li')")
        for node in lost:
            node.process.send_signal(signal.SIGSTOP)
        with ThreadPoolExecutor() as pool:
            pending = [pool.submit(node.answers) for node in rest]
            for node in lost:
                node.process.kill()
            assert [each.result() for each in pending] == [loss["outcome"] != "fails"] * len(rest), loss
        if had_long_context and loss["context_may_grow"]:
            until(lambda: rest[0].answers(SHORT_CONTEXT + 10))
        elif had_long_context and loss["outcome"] != "fails":
            assert rest[0].answers(SHORT_CONTEXT + 10) == (loss["max_context"] is None), loss
        for node, tab in tabs.items():
            check_page_agrees_with_status(tab, node)

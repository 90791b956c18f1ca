"""The Python API and the CLI deliver reasoning and tool calls separately from the content."""

from __future__ import annotations

import io
import json
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import trio

import dsdp
from dsdproto.registry import Role
from reference_nodes.cli.main import main
from reference_nodes.cli.output import Painter, WholeAnswer
from reference_nodes.node import open_node
from tests.nodes.cli.chat_commands import stdin_with
from tests.support.families import DONE, FAMILIES, ScriptedModel
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.processes import DSDP

TOOL = {"name": "f", "parameters": {"type": "object", "properties": {"n": {"type": "integer"}}}}
REASONING, CALL = "<|channel>thought\nHm.\n<channel|>", "<|tool_call>call:f{n:1}<tool_call|>"


@pytest.mark.slow
@in_trio
async def test_python_and_dsdp_run(tmp_path: Path) -> None:
    model, testbed = ScriptedModel(tmp_path, FAMILIES["Gemma 4"]), LiveCluster.create(tmp_path / "testbed")
    model.set_response(f"{REASONING}So.{CALL}{DONE}")

    def use(cluster: dsdp.Cluster) -> None:
        with cluster:
            answer = cluster.stream("Hi", tools=[TOOL])
            kinds = [part.kind for parts in answer.parts() for part in parts]
            assert list(dict.fromkeys(kinds)) == ["thought", "text", "call", "arguments"]
            assert (answer.thought, answer.text) == ("Hm.", "So.")
            assert [(call.name, call.arguments) for call in answer.calls] == [("f", '{"n":1}')]
            model.set_response(f"So.{DONE}")
            forced_call = cluster.stream("Hi", tools=[{"function": TOOL}], must_call=True, max_tokens=3)
            assert "So" not in forced_call.read() and forced_call.finish == "length"
            for wrong in ({"must_call": True}, {"tools": [{"name": " "}]}, {"tools": [TOOL], "raw": True}):
                with pytest.raises(dsdp.Error, match="tool"):
                    cluster.stream("Hi", **wrong)

    with model.loaded():
        async with open_node(testbed.config(Role.LEADER, Role.VERIFIER, target=model.folder)) as node:
            name, peer = testbed.identity().name, str(node.address)
            cluster = dsdp.connect(peer, home=testbed.home, name=name, mdns=False, model=model.folder)
            await trio.to_thread.run_sync(use, cluster)
            model.set_response(f"{REASONING}So.{DONE}")
            options = [
                "--home",
                str(testbed.home),
                "--name",
                name,
                "--peer",
                peer,
                "--no-mdns",
                "--model",
                model.folder,
            ]
            command = [*DSDP, "run", "Hi", "--json", *options]
            report = json.loads((await trio.run_process(command, capture_stdout=True)).stdout)
            assert (report["thought"], report["text"]) == ("Hm.", "So.")


@in_trio
async def test_reasoning_controls(tmp_path, monkeypatch, capsys) -> None:
    model = ScriptedModel(tmp_path, replace(FAMILIES["Ministral 3"], opened="{{ enable_thinking }}"))
    testbed = LiveCluster.create(tmp_path / "testbed")
    script = (f"[THINK]0123[/THINK]Own.{DONE}", f"Cut.{DONE}")
    with model.loaded():
        async with open_node(testbed.config(Role.LEADER, Role.VERIFIER, target=model.folder)) as node:
            name, peer = testbed.identity().name, str(node.address)
            options = [
                "--home",
                str(testbed.home),
                "--name",
                name,
                "--peer",
                peer,
                "--no-mdns",
                "--model",
                model.folder,
            ]
            for command, stdin_text, prompt, text in (
                ("run --think", "", "True", "Own."),
                ("run --no-think", "", "False[THINK][/THINK]", "Cut."),
                ("run --think-budget 2", "", "True[THINK]01[/THINK]", "Cut."),
                ("chat --no-think", "/think what\n", "False[THINK][/THINK]", "Cut."),
                ("chat --no-think", "/think 3\n", "True[THINK]012[/THINK]", "Cut."),
                ("chat --think-budget 2", "/think on\n", "True", "Own."),
                ("chat", "/think off\n", "False[THINK][/THINK]", "Cut."),
            ):
                model.queue_responses(*script)
                monkeypatch.setattr(sys, "stdin", stdin_with(f"{stdin_text}Hi"))
                assert await trio.to_thread.run_sync(main, [*command.split(), "--quiet", *options]) == 0
                assert capsys.readouterr().out.strip() == text
                assert model.vocabulary.whole(model.target.prompt).strip().endswith(f"assistant:{prompt}")
            model.queue_responses(*script)
            async with dsdp.connect(peer, home=testbed.home, name=name, mdns=False, model=model.folder) as cluster:
                answer = cluster.stream("Hi", reasoning_budget=1)
                assert (await trio.to_thread.run_sync(answer.read), answer.thought) == ("Cut.", "0")
                with pytest.raises(dsdp.Error, match="reasoning_budget"):
                    cluster.stream("Hi", reasoning_budget=-1)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(("kind", "shown"), [(Terminal, "Hm.\n\nSo.\n"), (io.StringIO, "So.\n")])
def test_only_a_terminal_shows_reasoning(monkeypatch: pytest.MonkeyPatch, kind: type[io.StringIO], shown: str) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    with WholeAnswer(Painter(out := kind())) as answer:
        answer.think([("Hm", 0), (".", 1)])
        answer.say([])
        answer.say([("So.", 0)])
    assert out.getvalue() == shown

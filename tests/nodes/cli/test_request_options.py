"""Each option of `dsdp run` and `dsdp chat` reaches the cluster, however the prompt is supplied."""

from __future__ import annotations

import io
import json
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import trio

import dsdp
from dsdproto.registry import CommitProfile, Method, Role
from dsdproto.roles.leader import opening
from dsdproto.wire.messages import Open, Sampling
from reference_nodes.cli.main import main, make_parser
from reference_nodes.client import make_contract
from reference_nodes.node import open_node
from reference_nodes.text.response import stream
from reference_nodes.text.response import voters as _voters
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.live_nodes import TARGET, LiveCluster, in_trio, target_only, vocabulary

INVOCATIONS = {"run": ["run", "Hi"], "chat": ["chat", "Hi"], "run as a chat": ["run"]}
OPTIONS = {
    "--system": "Be short.",
    "--model": TARGET,
    "--max-tokens": "9",
    "--temperature": "0.5",
    "--top-p": "0.75",
    "--top-k": "7",
    "--seed": str(2**64 - 1),
    "--drafters": "3",
    "--followers": "2",
    "--wait": "41",
    "--patience": "17",  # Seconds allowed for resuming an interrupted response.
    "--commit": "quorum",
}
CLIENT_ONLY = {"--stop", "--quiet", "--name", "--home", "--peer", "--interface", "--no-mdns", "--help"}
"""Options that affect only the client."""
REASONING = {"--no-think", "--think-budget"}
"""See test_reasoning_clients.py."""
IMAGES = {"--image", "--image-detail"}
"""See test_image_input.py."""
RUN_ONLY = {"--raw": [], "--json": [], "--schema": ["a.json"], "--receipt": ["a.json"], "--prompts": ["a.txt"]}


class TtyInput(io.StringIO):
    def isatty(self) -> bool:
        return True


@dataclass
class RecordedRequests:
    """A cluster and the requests that it received."""

    testbed: LiveCluster
    peers: list[str]
    name: str
    opens: list[Open]
    sessions: list[dict[str, Any]]
    """arguments of ``open_session``"""

    async def command(self, *argv: str, typed: str = "") -> int:
        sys.stdin = TtyInput("Hi\n" if argv[0] == "run" else typed)
        where = ["--home", str(self.testbed.home), "--name", self.name, *(f"--peer={peer}" for peer in self.peers)]
        return await trio.to_thread.run_sync(main, [*argv, *where])


Serve = Callable[..., Any]


@pytest.fixture
def open_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Serve:
    """A context manager factory that runs a cluster, and records the requests at its leaders and the client."""
    testbed, opens, sessions = LiveCluster.create(tmp_path), list[Open](), list[dict[str, Any]]()
    leader_open, client_open = opening.open_session, stream.open_session
    monkeypatch.setattr(opening, "open_session", lambda *all: (opens.append(all[2]), leader_open(*all))[1])
    monkeypatch.setattr(
        stream, "open_session", lambda *all, **more: (sessions.append(more), client_open(*all, **more))[1]
    )
    monkeypatch.setattr(sys, "stdin", sys.stdin)

    @asynccontextmanager
    async def serve(voters: int = 1) -> AsyncIterator[RecordedRequests]:
        # Wait for voters only if all three will appear.
        monkeypatch.setattr(_voters, "GATHER_SECONDS", 30.0 if voters == 3 else 0.0)
        peers: list[str] = []
        async with AsyncExitStack() as stack:
            for number in range(voters):
                votes = tmp_path / f"votes{number}.db"
                config = testbed.config(Role.LEADER, Role.VERIFIER, Role.VOTER, peers=tuple(peers), store=votes)
                node = await stack.enter_async_context(open_node(config))
                await node.wait_for(Role.VOTER, number)
                peers.append(str(node.address))
            yield RecordedRequests(testbed, peers, testbed.identity().name, opens, sessions)

    return serve


def prompt(*texts: str) -> list[int]:
    return Vocabulary(TARGET).encode_chat([{"role": "user", "content": text} for text in texts])


@pytest.mark.parametrize("command", ["run", "chat"])
def test_no_option_is_without_a_test(command: str) -> None:
    parser = make_parser([command]).parse_args([command]).parser
    options = {max(action.option_strings, key=len) for action in parser._actions if action.option_strings}
    assert options == {*OPTIONS, *CLIENT_ONLY, *REASONING, *IMAGES, *(RUN_ONLY if command == "run" else ())}


@in_trio
async def test_options_reach_the_cluster(open_cluster: Serve, capsys: pytest.CaptureFixture[str]) -> None:
    contract = replace(
        make_contract(vocabulary(), prompt("Be short.", "Hi"), max_tokens=9, model=TARGET),
        sampling=Sampling(method=Method.COUPLED, temperature=32768, top_k=7, top_p=49152, seed=2**64 - 1),
        stop_tokens=Vocabulary(TARGET).stop_tokens,
        commit_profile=CommitProfile.QUORUM,
    )
    expected = " ".join(map(str, target_only(contract)))
    stop = " ".join(expected.split()[4:6])
    async with open_cluster(3) as recorded:
        for invocation, argv in INVOCATIONS.items():
            given = [word for pair in OPTIONS.items() for word in pair]
            assert await recorded.command(*argv, *given, "--stop", stop, "--quiet") == 0
            received, session = recorded.opens.pop(), recorded.sessions.pop()
            assert (received.contract, received.max_drafters, received.followers) == (contract, 3, 2), invocation
            assert received.retention_s == (None if invocation == "run" else 86400), invocation
            assert (session["wait"], session["patience"]) == (41, 17), invocation
            out, err = capsys.readouterr()
            assert (out.replace("> ", ""), err) == (expected.partition(stop)[0] + "\n", ""), invocation

            assert await recorded.command(*argv, "-q", "-n", "2", "--followers", "0", "--drafters", "0") == 0
            assert (recorded.opens[-1].max_drafters, recorded.opens[-1].followers) == (0, None), invocation
            capsys.readouterr()


@in_trio
async def test_only_chats_without_sampling_options_get_chat_defaults(open_cluster: Serve) -> None:
    async with open_cluster() as recorded:
        for argv in (["run"], ["chat", "Hi"], ["chat", "Hi", "--seed", "0"], ["run", "Hi"]):
            assert await recorded.command(*argv, "--stop", " ") == 0
        first, second, seeded, single = (received.contract for received in recorded.opens)
    for chat in (first, second):
        assert (chat.sampling.temperature, chat.sampling.top_k) == (45875, 40)
        assert chat.parameters is not None and chat.max_tokens > 1024
    assert first.sampling.seed != second.sampling.seed
    for script in (seeded, single):
        assert (script.sampling.temperature, script.sampling.seed, script.parameters) == (0, 0, None)
    assert single.max_tokens == seeded.max_tokens == first.max_tokens


@in_trio
async def test_temperature_command_changes_nothing_else(open_cluster: Serve) -> None:
    typed = "".join(f"/temperature {value}\n" for value in ("0.25", "", "warm", "-1", "nan", "inf")) + "Hi\n"
    async with open_cluster() as recorded:
        for options in ([], ["--top-k", "7"]):
            assert await recorded.command("chat", "-n", "1", *options, typed=typed) == 0
    samplings = [received.contract.sampling for received in recorded.opens]
    assert [(each.temperature, each.top_k) for each in samplings] == [(16384, 40), (16384, 7)]


@in_trio
async def test_model_command_continues_the_chat(open_cluster: Serve, capsys: pytest.CaptureFixture[str]) -> None:
    other = "tm-1:v=1024,s=8"
    async with open_cluster() as recorded:
        config = recorded.testbed.config(Role.VERIFIER, target=other, peers=tuple(recorded.peers))
        async with open_node(config) as node:
            await node.wait_for(Role.LEADER, 1)
            recorded.peers.append(str(node.address))
            typed = f"Hi\n/model {other}\n/model qwen3:8b\n/model\nHi\n/help\n"
            assert await recorded.command("chat", "-n", "1", "-m", TARGET, typed=typed) == 1
    first, second = recorded.opens
    assert (first.contract.model, second.contract.model) == (TARGET, other)
    assert len(second.contract.prompt) > len(first.contract.prompt)
    output, _, help_text = capsys.readouterr().err.partition("commands:\n")
    assert "'qwen3:8b' is not served" in output
    assert all(text in output.partition("available models:")[2] for text in (TARGET, f"using {other}"))
    assert len({line.index("/") for line in help_text.splitlines()[:5]}) == 1


@pytest.mark.parametrize(("voters", "profile"), [(1, CommitProfile.SOLO), (3, CommitProfile.QUORUM)])
@in_trio
async def test_auto_takes_a_quorum_where_there_are_three_voters(open_cluster: Serve, voters: int, profile: int) -> None:
    async with open_cluster(voters) as recorded:
        for argv in INVOCATIONS.values():
            assert await recorded.command(*argv, "-n", "2", "--commit", "auto") == 0
        assert [received.contract.commit_profile for received in recorded.opens] == [profile] * len(INVOCATIONS)


@in_trio
async def test_unavailable_option_is_rejected_by_name(open_cluster: Serve, capsys: pytest.CaptureFixture[str]) -> None:
    other = "tm-1:v=512,s=8"  # with the vocabulary of the one that is served
    async with open_cluster() as recorded:
        for invocation, argv in INVOCATIONS.items():
            assert await recorded.command(*argv, "--model", other) != 0
            assert other in capsys.readouterr().err, invocation
            # Only the leader knows all of its verifiers, so the refusal comes from there.
            assert recorded.opens.pop().contract.model == other, invocation
        for option in RUN_ONLY.keys() - {"--prompts"}:
            assert await recorded.command("run", option, *RUN_ONLY[option]) == 2
            assert option in capsys.readouterr().err
        (schema := recorded.testbed.home / "schema.json").write_text("{}")
        assert await recorded.command("run", "Hi", "--schema", str(schema)) == 2  # the test model has no grammars
        assert not recorded.opens


@pytest.mark.parametrize("invocation", INVOCATIONS)
def test_network_options_are_applied(invocation: str, tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    testbed = LiveCluster.create(tmp_path)
    monkeypatch.setattr(sys, "stdin", TtyInput("Hi\n"))
    argv = [
        *INVOCATIONS[invocation],
        "--home",
        str(tmp_path),
        "--name",
        testbed.identity().name,
        "--interface",
        "nowhere0",
    ]
    assert main(argv) == 1 and "nowhere0" in capsys.readouterr().err
    assert main([*argv, "--no-mdns", "--wait", "0"]) == 1 and "within 0 s" in capsys.readouterr().err


@in_trio
async def test_run_asks_for_more_tokens_than_the_context_holds(open_cluster: Serve, capsys: Any) -> None:
    """The limit is in the contract, and so in receipts, as it was typed."""
    async with open_cluster() as recorded:
        assert await recorded.command("run", "Hi", "--raw", "--json", "--stop", " ", "-n", str(2**32 - 1)) == 0
        assert recorded.opens[0].contract.max_tokens == 2**32 - 1
        assert json.loads(capsys.readouterr().out)["finish"] == "stop_string"


@in_trio
async def test_python_api_passes_drafter_follower_and_quorum_options(open_cluster: Serve) -> None:
    def use(recorded: RecordedRequests) -> None:
        with dsdp.connect(*recorded.peers, home=recorded.testbed.home, name=recorded.name) as cluster:
            cluster.stream("Hi", max_tokens=2).read()
            cluster.stream("Hi", max_tokens=2, drafters=1, followers=0, quorum="auto").read()
            cluster.stream("Hi", max_tokens=2, drafts=False, drafters=1, quorum="auto", receipt=True).read()
            for wrong in ({"followers": 9}, {"drafters": -1}, {"drafters": 1.5}):
                with pytest.raises(dsdp.Error, match=f"{next(iter(wrong))} = "):
                    cluster.stream("Hi", **wrong)

    async with open_cluster(3) as recorded:
        await trio.to_thread.run_sync(use, recorded)
        received = [(each.max_drafters, each.followers, each.contract.commit_profile) for each in recorded.opens]
        assert received == [(8, 1, CommitProfile.SOLO), (1, None, CommitProfile.QUORUM), (0, 1, CommitProfile.SOLO)]

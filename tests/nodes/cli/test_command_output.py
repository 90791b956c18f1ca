"""The human-readable output of ``dsdp status``, ``run``, ``chat`` and ``doctor``."""

from __future__ import annotations

import json
import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import trio

import dsdp
from dsdproto.errors import PeerError
from dsdproto.identity import node_id_text
from dsdproto.registry import ErrorCode, Role
from dsdproto.roles.client import Interrupted
from dsdproto.roles.leader import LeaderConfig
from dsdproto.wire.messages import DrafterEntry
from reference_nodes.cli import chat_command
from reference_nodes.cli.details import with_details
from reference_nodes.cli.main import main
from reference_nodes.cli.output import Painter
from reference_nodes.cli.response_display import document, summary_text
from reference_nodes.client import open_session
from reference_nodes.cluster.placement import GRACE, ModelCapacity
from reference_nodes.cluster.status_view import StatusView, names_in
from reference_nodes.display.overview import JOINING, Overview
from reference_nodes.network.known_addresses import KnownAddresses, save_known
from reference_nodes.node import Node, open_node
from reference_nodes.status import status_document
from reference_nodes.text.response.session_stats import Generation, Stall
from reference_nodes.trust import create_identity
from reference_nodes.trust.certificates import utc_now
from reference_nodes.trust.members import Member, remember
from reference_nodes.trust.revoked import revoke
from tests.nodes.cli.status_text import overview_text
from tests.nodes.control.up_cluster import Swarm, in_swarm
from tests.support.live_nodes import (
    PROMPT,
    TARGET,
    BackgroundNode,
    LiveCluster,
    VerdictGate,
    contract,
    drafter,
    in_trio,
)

DOCUMENTS = Path(__file__).with_name("status.json")
# The `dsdp up` section of a status document: nothing in progress, no error, and no failover if a machine dies.
UP_STATUS = {
    "model": TARGET,
    "why": "first",
    "doing": None,
    "trouble": None,
    "survival": {"safe": False, "text": "Add one."},
}


class FakeController:
    """A stub for a node's ``dsdp up`` controller, which reports a fixed status and cannot change the model."""

    def document(self) -> dict[str, Any]:
        return UP_STATUS

    async def wish(self, model: str) -> None:
        raise NotImplementedError


@pytest.fixture
def testbed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LiveCluster:
    found = LiveCluster.create(tmp_path)
    create_identity(found.cluster, tmp_path, "client")
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    return found


@pytest.fixture
def documents() -> list[Any]:
    """Status documents of `one` (all roles) and `two` (a drafter) after a 600-token response."""
    return list(json.loads(DOCUMENTS.read_text("utf-8")))


async def run_cli(capsys: pytest.CaptureFixture[str], node: Node, *argv: str) -> str:
    await trio.to_thread.run_sync(main, [*argv, "--peer", str(node.address)])
    return "".join(capsys.readouterr())


def generate(node: Node) -> dsdp.Answer:
    with dsdp.connect(str(node.address), model=TARGET) as cluster:
        answer = cluster.stream("Hi", max_tokens=30)
        answer.read()
        return answer


@in_trio
async def test_the_machine_that_helped_is_named(testbed: LiveCluster, capsys: pytest.CaptureFixture[str]) -> None:
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader, trio.open_nursery() as nursery:
        VerdictGate(leader, wait_for_drafts=True)
        two = await BackgroundNode.start(
            nursery, testbed.config(Role.DRAFTER, draft=drafter(1), peers=(leader.address,))
        )
        await leader.wait_for(Role.DRAFTER)
        assert f" % by node2 with {drafter(1)}\n  tokens " in await run_cli(capsys, leader, "run", "Hi", "-n", "30")
        answer = await trio.to_thread.run_sync(generate, leader)
        assert list(answer.drafted_by) == ["node2"] and " % by node2; 30 tokens" in chat_command._figures(answer)

        output = await run_cli(capsys, leader, "status")
        assert output.startswith(f"All is well: {TARGET} is available.\n\n  node1  accepts requests; runs {TARGET}\n")
        assert "\n  node2  drafts: " in output and "verdicts" not in output
        assert "verdicts" in await run_cli(capsys, leader, "status", "-v")

        await two.leave()
        while leader.links_to(Role.DRAFTER):
            await leader.peers.wait_for_change()
        assert "node2  has left; it drafted " in overview_text([status_document(leader)])


@in_trio
async def test_commands_report_missing_layers_consistently(
    testbed: LiveCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    config = testbed.config(Role.LEADER, Role.VERIFIER, layers="0:5", upkept=True)
    async with open_node(config) as head, trio.open_nursery() as nursery:
        head.upkeep = FakeController()
        output = await run_cli(capsys, head, "status")
        first = output.partition("\n\n")[0]
        assert first.startswith(f"Not ready: {TARGET} is unavailable.\n  node1: no connected machine has")
        assert first.endswith("wait, or add one with `dsdp up TOKEN`.") and "\nAdd one.\n" in output
        run = await run_cli(capsys, head, "run", "Hi", "--model", TARGET)
        assert run == f"dsdp run: {first}\n  details: clause L-3 of the protocol\n"
        with pytest.raises(dsdp.Error) as fault:
            await trio.to_thread.run_sync(generate, head)
        assert str(fault.value).startswith(first)

        stage = await BackgroundNode.start(
            nursery, testbed.config(Role.STAGE, target=TARGET, layers="5:", peers=(head.address,))
        )
        while not head.hello.models:
            await head.peers.wait_for_change()
        output = overview_text([status_document(head), status_document(stage.node)])
        assert output.startswith("All is well") and f"node2  runs layers 5 to 15 of {TARGET}" in output

        await stage.leave()
        while head.links_to(Role.STAGE):
            await head.peers.wait_for_change()
        output = await run_cli(capsys, head, "status")
        assert output.startswith("Not ready") and "layers 5 to 15 ran on node2 " in output


@in_swarm
async def test_status_follows_placement_changes(swarm: Swarm) -> None:
    def status() -> str:
        return overview_text([status_document(each.node) for each in swarm.running])

    capacity = ModelCapacity(False, 8, 8)
    await swarm.up(room=capacity, layers="0:8")
    await swarm.until(lambda: "lack the memory" in status(), GRACE)
    assert status().startswith("Not ready") and "dsdp serve" not in status()
    await swarm.up(room=capacity)
    await swarm.until(lambda: status().startswith("All is well"), 2 * GRACE)
    assert "node2  runs layers 8 to 15" in status()
    # The line about failures follows with the controller's next snapshot.
    await swarm.until(lambda: status().endswith("no other machine can run the model, for lack of memory."), 2.0)


@in_trio
async def test_doctor_calls_a_machine_by_its_name(
    testbed: LiveCluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reference_nodes.cli.diagnose.check_interfaces", lambda wanted: ([], []))
    monkeypatch.setattr("reference_nodes.cli.doctor_command.gpu_findings", list)
    monkeypatch.setitem(UP_STATUS, "trouble", "the disk is full")
    async with open_node(testbed.config(Role.LEADER)) as node:
        node.upkeep = FakeController()
        output = await run_cli(capsys, node, "doctor", "--name", "client")
    assert " is node1 (leader)" in output and "node1 says: the disk is full" in output


@in_trio
async def test_status_shows_requests_in_progress(testbed: LiveCluster, capsys: pytest.CaptureFixture[str]) -> None:
    async with open_node(testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER)) as node:
        gate = VerdictGate(node, wait_for_drafts=False)
        gate.stop(len(PROMPT))
        async with open_session(node, contract()) as session:
            await gate.stopped()
            output = await run_cli(capsys, node, "status")
            assert re.search(rf"\nRequests: 1 in prefill \((\d of )?{len(PROMPT)} tokens\)\.\n", output)
            gate.resume(stop=len(PROMPT) + 1)
            await gate.stopped()
            assert "\nRequests: 1 generating.\n" in await run_cli(capsys, node, "status")
            gate.resume()
            async for _ in session:
                pass
        assert Overview([status_document(node)]).activity() == ""


def test_requests_are_counted_over_all_leaders() -> None:
    def leader(node: str, *sessions: tuple[str | None, int, int]) -> dict[str, Any]:
        entries = [{"phase": phase, "prefilled": done, "position": total} for phase, done, total in sessions]
        return {"node": node, "roles": ["leader"], "leader": {"sessions": entries}}

    first = leader("a", ("prefill", 3200, 9100), ("decode", 0, 50), ("finished", 0, 9), (None, 0, 7))
    second = leader("b", ("prefill", 0, 900), ("queued", 0, 5), ("decode", 40, 50))
    expected = "Requests: 2 in prefill (3,200 of 10,000 tokens), 2 generating, 1 queued."
    assert Overview([first, second]).activity() == expected


@in_trio
async def test_status_tells_a_joining_machine_from_an_absent_one(
    testbed: LiveCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader:
        ids = {}
        for name, minutes in (("new", 1), ("old", 61), ("met", 1), ("future", -600)):
            ids[name], joined = testbed.identity().node_id, utc_now() - timedelta(minutes=minutes)
            remember(testbed.cluster, Member(ids[name], None, name, "", joined.isoformat(" ", "seconds")))
        save_known(leader.identity.directory, KnownAddresses(nodes={node_id_text(ids["met"]): ()}))
        rows = dict(re.findall(r"(?m)^  (new|old|met|future) +(.*)", await run_cli(capsys, leader, "status")))
    assert rows == {"new": JOINING} | dict.fromkeys(("old", "met", "future"), "is not connected")


def test_a_stage_names_the_leader_that_it_has_lost() -> None:
    addresses = ("10.0.0.1:7171", "default-f642._dsdp._tcp.local.")
    stage = {
        "node": "b",
        "machine_name": "two",
        "roles": ["stage"],
        "departed": [{"node": "a", "machine": "one"}],
        "dialing": [{"peer": each, "node": "a", "error": "refused"} for each in addresses],
    }
    overview = Overview([stage], members={"a": "", "never-linked": "three"})
    assert overview.missing() == {"a": "one"}
    assert [line for line in overview.lines() if "refused" in line] == ["two cannot reach one: refused"]


@in_trio
async def test_an_interruption_names_the_lost_stage(testbed: LiveCluster) -> None:
    config = testbed.config(
        Role.CLIENT, Role.LEADER, Role.VERIFIER, layers=":5", leader=LeaderConfig(verifier_patience=0.01)
    )
    async with open_node(config) as node, trio.open_nursery() as nursery:
        stage_config = testbed.config(Role.STAGE, target=TARGET, layers="5:", peers=(node.address,))
        stage = await BackgroundNode.start(nursery, stage_config)
        while not node.hello.models:
            await node.peers.wait_for_change()
        async with open_session(node, contract(max_tokens=2000), cut_for=60) as session:
            await anext(session)
            await stage.leave()
            async for item in session:
                if isinstance(item, Interrupted):
                    break
    assert item.reason.startswith("layers 5 to 15 ran on node2 ")


@in_trio
async def test_status_names_missing_members_and_lost_models(
    testbed: LiveCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    async def status(*argv: str) -> tuple[int, str]:
        code = await trio.to_thread.run_sync(main, ["status", *argv, "--peer", str(leader.address)])
        return code, capsys.readouterr().out

    async with open_node(testbed.config(Role.LEADER)) as leader, trio.open_nursery() as nursery:
        assert [(await status(*argv))[0] for argv in ([], ["--check"])] == [0, 1]
        two, three = [
            await BackgroundNode.start(nursery, testbed.config(Role.VERIFIER, target=model, peers=(leader.address,)))
            for model in (TARGET, "tm-1:v=512,s=8")
        ]
        await leader.wait_for(Role.VERIFIER, 2)
        known = {node_id_text(each.node.node_id): () for each in (two, three)}
        save_known(leader.identity.directory, KnownAddresses(nodes=known))
        asleep, revoked = testbed.identity(), testbed.identity()
        for member, name in ((asleep, "laptop"), (revoked, "stolen")):
            remember(testbed.cluster, Member(member.node_id, None, name, "", ""))
        leader.identity.trust_store.add(revoke(testbed.cluster, revoked.node_id))
        code, output = await status("--check")
        assert code == 0 and output.startswith("All is well") and output.count("is not connected") == 1
        assert "\n  laptop  is not connected\n" in output

        await three.leave()
        while len(leader.links_to(Role.VERIFIER)) > 1:
            await leader.peers.wait_for_change()
        code, output = await status("--check")
        assert code == 0 and "are problems.\n  node1 has lost node3, the last verifier of tm-1:v=512,s=8." in output
        found = json.loads((await status("--json"))[1])
        assert found["ready"] and [each["machine"] for each in found["missing"]] == ["node3", "laptop"]
        await two.leave()
    assert (await status("--check"))[0] == 1


def test_summary_of_two_machines(documents: list[Any]) -> None:
    documents[0]["leader"]["paces"][0] |= {"speedup": 1.84, "tokens_per_s": 31.0}
    assert overview_text(documents).splitlines() == [
        f"All is well: {TARGET} is available.",
        "",
        f"  one  accepts requests; runs {TARGET}; drafts with {drafter(2)}: 10 % of the text",
        f"  two  drafts with {drafter(1)}: under 1 % of the text, and is paused because it would add no speed",
        "",
        "Drafts make one 1.8 times as fast: 31.0 tokens/s.",
        "A machine failure can lose a response. Failover needs: a second leader, a second machine with the model.",
    ]
    alone = overview_text(documents[1:])
    assert alone.startswith(f"All is well, as far as the queried machines can tell: {TARGET} is available.")


def test_status_explains_an_unused_drafter(documents: list[Any]) -> None:
    one, two = documents
    one["leader"]["unused_drafters"] = [{"node": two["node"], "code": "late", "reason": "its drafts arrive too late"}]
    assert f"{drafter(1)}: under 1 % of the text; its drafts arrive too late\n" in overview_text(documents)


def test_two_machines_survive_and_three_have_a_quorum(documents: list[Any]) -> None:
    one, two = documents
    second, third = one | {"node": "second"}, two | {"node": "third", "roles": ["voter"]}
    survives = "Responses survive the failure of any one machine."
    assert f"{survives} With `--commit quorum`" in overview_text([one, second, third])
    assert f"{survives} With three voters and" in overview_text([one, second])
    assert list(names_in(StatusView(one), StatusView(second)).values())[1:] == [
        f"one ({one['node'][:6]}f6)",
        "one (second)",
    ]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"models": []}, "Not ready: no model is available.\n  No leader reaches a machine with a model. Run `dsdp up"),
        ({"roles": ["verifier"]}, "Not ready: no model is available.\n  No leader is reachable. Run `dsdp up`"),
        (
            {"models": [], "up": UP_STATUS | {"doing": "fetching it"}},
            "is unavailable.\n  one is fetching it.\n  Try again",
        ),
        (
            {"up": UP_STATUS | {"model": "new"}},
            f"Not ready: {TARGET} is available; new is unavailable.\n  A machine with",
        ),
        ({"up": UP_STATUS | {"trouble": "no room"}}, "is available, but there are problems.\n  one: no room.\n"),
        ({"dialing": [{"peer": "old:1", "error": "refused"}]}, "All is well"),
        ({"dialing": [{"peer": "old:1", "error": "refused"}], "links": []}, "one cannot reach old:1: refused"),
        ({"node": None, "error": {"text": "there is silent."}}, "its status.\n  there is silent.\n  Run `dsdp up`"),
        ({"node": 7, "asked_at": "there"}, "there sent its status in an unknown format"),
    ],
)
def test_problems_are_listed_first(documents: list[Any], changes: dict[str, Any], message: str) -> None:
    assert message in overview_text([documents[0] | changes])


def test_statistics_begin_with_the_drafted_share() -> None:
    drafters = {number: DrafterEntry(number=number, node_id=bytes(32), model=f"m{number}") for number in (1, 2)}
    done = Generation(tokens=[7] * 10, origins=bytearray([0, 0, 0, 0, 1, 2, 2, 2, 2, 2]), drafters=drafters)

    def first_line() -> str:
        text = summary_text(done, document(done, "", None), Painter(), {1: "one", 2: "two"})
        return " ".join(text.splitlines()[0].split())

    assert first_line() == "drafted 60 % of the text: 50 % by two with m2, 10 % by one with m1"
    done.stalls.append(Stall(3, "lost", 0.0))
    assert first_line().startswith("drafted at least 60 % ")


def test_clauses_go_to_a_last_line() -> None:
    fault = PeerError(ErrorCode.MESSAGE_INVALID, "S-PAR-1", "it is odd")
    output = with_details(f"it ended: {fault}, and failed (clause Q-53). See TM-1 (RFC-1).")
    assert (
        output == "it ended: it is odd, and failed. See TM-1 (RFC-1).\n  details: clause S-PAR-1, Q-53 of the protocol"
    )

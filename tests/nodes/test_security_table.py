"""The table in SECURITY.md, row by row, with real nodes and TLS on loopback."""

import json
import pickle
import re
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from dsdpmodels.base import BackendError, ModelError
from dsdproto.effects import LinkDown, Received
from dsdproto.errors import NodeError
from dsdproto.registry import CommitProfile, ErrorCode, Role
from dsdproto.roles.leader.config import LeaderConfig
from dsdproto.session import chain_of
from dsdproto.wire.messages import (
    Attach,
    Attached,
    Capacity,
    Close,
    Error,
    Open,
    Passed,
    Propose,
    Resume,
    Status,
    StatusRequest,
    Vacate,
    Verdict,
)
from reference_nodes.cli.asking import ask_status, open_asker
from reference_nodes.client import open_session
from reference_nodes.node import open_node
from tests.http.guest_server import chat, guest_server
from tests.nodes.altered_targets import corrupt_verifier
from tests.support.live_nodes import TARGET, LiveCluster, ScriptedPeer, VerdictGate, contract, in_trio, target_only
from tests.support.members import join, restricted_identity
from tests.support.scripted_model import write_scripted_model
from tests.support.tiny_hf import write_folder, write_tokenizer

ROLES = (Role.CLIENT, Role.LEADER, Role.VERIFIER)
CONTRACT = contract(12, 0.8)
TESTS = Path(__file__).parents[1]
TESTS_BY_ROW = {
    "Someone on the network": (
        "test_the_network_cannot_read_change_replay_or_pose "
        "nodes/network/test_tls.py::test_a_client_without_a_certificate "
        "nodes/network/test_tls.py::test_client_of_another_cluster_gets_a_clear_error "
        "nodes/network/test_tls.py::test_a_server_of_another_cluster",
        "test_the_network_sees_sizes_and_can_cut_links "
        "nodes/network/test_discovery.py::test_two_nodes_find_and_lose_each_other",
    ),
    "A drafter": (
        "test_drafter_cannot_change_or_end_a_response nodes/test_drafter_faults.py::test_well_formed_lies",
        "test_a_drafter_reads_the_text_and_wastes_bounded_work",
    ),
    "A verifier": (
        "test_a_member_cannot_touch_or_see_other_sessions",
        "test_verifier_controls_its_responses test_stage_controls_its_responses "
        "nodes/test_audits_live.py::test_a_verifier_that_lies_is_named_to_people_and_monitors",
    ),
    "A leader": ("test_a_member_cannot_touch_or_see_other_sessions", "test_a_leader_decides_its_sessions"),
    "A client": (
        "test_a_member_cannot_touch_or_see_other_sessions test_a_voter_shows_a_session_only_to_its_client",
        "nodes/network/test_peer_limits.py::test_a_client_leaves_sessions_for_others_however_many_links_it_has",
    ),
    "A [guest]": (
        "http/test_guests.py::test_a_guest_reaches_the_chat_and_nothing_else",
        "http/test_guests.py::test_guest_drafts_only_its_own_requests_and_shares_no_cache",
    ),
    "A model file": ("test_model_files_run_no_code", "test_model_files_control_the_output"),
}
"""By the beginning of each row: the tests of what it cannot do, and of what it can."""


def test_every_cell_has_a_test():
    threat_model = (TESTS.parent / "SECURITY.md").read_text("utf-8").split("\n## ")[1]
    _, *rows = re.findall(r"^\| (.*?) \|", threat_model, re.MULTILINE)
    assert rows and [row for row in rows if not row.startswith(tuple(TESTS_BY_ROW))] == []
    for test in " ".join(cell for row in TESTS_BY_ROW.values() for cell in row).split():
        file, _, name = test.rpartition("::")
        assert f"def {name}(" in (TESTS / (file or __file__)).read_text("utf-8"), test


@pytest.fixture
def testbed(tmp_path):
    return LiveCluster.create(tmp_path)


async def answer(client):
    async with open_session(client, CONTRACT) as session:
        await session.finish()
        return session.tokens


@asynccontextmanager
async def undisturbed_answer(testbed, request=CONTRACT, roles=ROLES):
    """Pause a remote client's answer for the block, then check that it ends with the target's own tokens."""
    async with open_node(testbed.config(*roles, leader=LeaderConfig(group_size=1))) as node, AsyncExitStack() as stack:
        client, gate = await join(stack, testbed, node.address, Role.CLIENT), VerdictGate(node, wait_for_drafts=False)
        gate.stop(len(request.prompt) + 3)
        async with open_session(client, request) as session:
            try:
                await gate.stopped()
                yield node, client, session
            finally:
                gate.resume()
            await session.finish()
        assert session.tokens == target_only(request)


@asynccontextmanager
async def member(testbed, node, role):
    """Connect with a certificate for one role. A drafter offers the target's vocabulary."""
    offers = (replace(node.hello.models[0], role=role),) if role == Role.DRAFTER else ()
    peer = await ScriptedPeer.connect(restricted_identity(testbed, role), node, role, offers)
    try:
        yield peer
    finally:
        await trio.aclose_forcefully(peer.stream)


async def is_refused(peer, channel, *messages):
    """Send messages, legal or not, and return whether the node answers with an error or ends the link."""
    with suppress(trio.BrokenResourceError):
        for message in messages:
            await peer.frame(channel, message)
    while isinstance(event := await peer.event(), Received) and isinstance(event.message, Capacity):
        pass
    return isinstance(event, LinkDown) or isinstance(event.message, Error)


# ---------------------------------------------------------------- the network


class Relay:
    """Forward TCP to a node, record it, and pass what the dialer sends through ``alter``."""

    def __init__(self, node):
        self.port, self.sent, self.received, self.alter = node.port, bytearray(), bytearray(), bytes

    async def start(self, nursery):
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, self.forward, listeners)
        return f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"

    async def forward(self, dialer):
        async def copy(source, sink, record):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    record += data
                    await sink.send_all(self.alter(data) if source is dialer else data)
            nursery.cancel_scope.cancel()

        async with await trio.open_tcp_stream("127.0.0.1", self.port) as acceptor, trio.open_nursery() as nursery:
            self.cut = nursery.cancel_scope.cancel
            nursery.start_soon(copy, dialer, acceptor, self.sent)
            nursery.start_soon(copy, acceptor, dialer, self.received)


@pytest.mark.parametrize("attack", ["change", "replay"])
@in_trio
async def test_the_network_cannot_read_change_replay_or_pose(testbed, tmp_path, attack):
    async with open_node(testbed.config(*ROLES)) as node, AsyncExitStack() as stack:
        relay, leader = Relay(node), node.host.machine.roles[Role.LEADER]
        client = await join(stack, testbed, await relay.start(node.nursery), Role.CLIENT)
        assert await answer(client) == target_only(CONTRACT)
        assert CONTRACT.vocabulary_digest not in relay.sent + relay.received, "HELLO and OPEN both carry it"

        async with await trio.open_tcp_stream("127.0.0.1", node.port) as replayed:
            await replayed.send_all(bytes(relay.sent))
            with suppress(trio.BrokenResourceError):
                while await replayed.receive_some():
                    pass
        with pytest.raises(NodeError):
            await ask_status(node.address, LiveCluster.create(tmp_path / "other").identity())
        (link,) = node.links_to()
        assert (leader.finished, leader.sessions) == (1, {})

        relay.alter = (lambda data: data[:-1] + bytes([data[-1] ^ 1])) if attack == "change" else lambda data: data * 2
        client.links_to()[0].send(0, StatusRequest())
        while link in node.links_to():
            await node.peers.wait_for_change()
        assert link.traffic.document()["messages"]["received"].get("STATUS_REQUEST", 0) <= (attack == "replay")


@in_trio
async def test_the_network_sees_sizes_and_can_cut_links(testbed):
    async with open_node(testbed.config(*ROLES)) as node, AsyncExitStack() as stack:
        relay = Relay(node)
        client = await join(stack, testbed, await relay.start(node.nursery), Role.CLIENT)
        (link,), before = client.links_to(), len(relay.received)
        assert len(await link.ask_status()) == pytest.approx(len(relay.received) - before, rel=0.2)
        relay.cut()
        with pytest.raises(trio.EndOfChannel):
            await link.ask_status()


# ---------------------------------------------------------------- members


def forged_verdict():
    return Verdict(
        round=4, accepted=0, token=7, digest=chain_of(CONTRACT, (*target_only(CONTRACT)[:3], 7)).short, margin=0
    )


@in_trio
async def test_drafter_cannot_change_or_end_a_response(testbed):
    async with undisturbed_answer(testbed) as (node, _, _):
        for message in (Close(), forged_verdict()):
            async with member(testbed, node, Role.DRAFTER) as peer:
                assert await is_refused(peer, (await peer.message(Attach)).channel, message)


@in_trio
async def test_a_drafter_reads_the_text_and_wastes_bounded_work(testbed):
    async with undisturbed_answer(testbed) as (node, _, session), member(testbed, node, Role.DRAFTER) as peer:
        event = await peer.message(Attach)
        assert (event.message.contract, event.message.committed) == (CONTRACT, target_only(CONTRACT)[:3])
        await peer.send(event.channel, Attached(model=TARGET))
        chain = chain_of(CONTRACT, event.message.committed)
        flood = [Propose(position=chain.position, base=chain.short, tokens=(token,)) for token in range(200)]
        assert await is_refused(peer, event.channel, *flood)
        drafted = node.host.machine.roles[Role.LEADER].sessions[session.id].stats().drafted
        assert 0 < drafted <= LeaderConfig().credit + 1, "the drafter is dropped once it exceeds its credit"


@pytest.mark.parametrize("role", [Role.VERIFIER, Role.STAGE, Role.LEADER, Role.CLIENT], ids=lambda role: role.name)
@in_trio
async def test_a_member_cannot_touch_or_see_other_sessions(testbed, role):
    async with undisturbed_answer(testbed) as (node, client, session):
        async with member(testbed, node, role) as peer:
            await peer.send(0, StatusRequest())
            text = (await peer.message(Status)).message.document
        status = json.loads(text)["leader"]
        assert session.id.hex() not in text and (status["sessions"], status["sessions_left_out"]) == ([], 1)
        for allowed in (client.identity, testbed.identity()):
            assert session.id.hex() in str(await ask_status(node.address, allowed))

        # Even the session's id and channel numbers are of no use on another link.
        held = node.host.machine.roles[Role.LEADER].sessions[session.id]
        reopen = Open(session=session.id, contract=CONTRACT, max_drafters=0, origins=0)
        attempts = [(held.client, reopen), (held.client, Close())]
        for (_, channel), message in [*attempts, (held.verifier.key, forged_verdict()), (held.verifier.key, Vacate())]:
            async with member(testbed, node, role) as peer:
                assert await is_refused(peer, channel, message)


@in_trio
async def test_a_voter_shows_a_session_only_to_its_client(testbed):
    request = replace(CONTRACT, commit_profile=int(CommitProfile.QUORUM))
    async with undisturbed_answer(testbed, request, (*ROLES, Role.VOTER)) as (node, client, session):
        assert len((await ask_status(node.address, client.identity))["voter"]["sessions"]) == 1
        other = restricted_identity(testbed, Role.CLIENT)
        async with open_asker(node.address, other) as asker:
            assert session.id.hex() not in str(await asker.status())
            asker._connection.send(1, Resume(session=session.id, position=len(request.prompt), digest=bytes(32)))
            while not (events := [event for event in await asker._exchange() if event.channel == 1]):
                pass
            assert events[0].message.code == ErrorCode.PREFIX_UNKNOWN


@in_trio
async def test_verifier_controls_its_responses(testbed):
    async with open_node(testbed.config(Role.CLIENT, Role.LEADER)) as node, AsyncExitStack() as stack:
        verifier = await join(stack, testbed, node.address, Role.VERIFIER, target=TARGET)
        await node.wait_for(Role.VERIFIER)
        assert await answer(node) == target_only(CONTRACT)
        corrupt_verifier(verifier, {CONTRACT.sampling.seed})
        assert await answer(node) != target_only(CONTRACT)


@in_trio
async def test_stage_controls_its_responses(testbed, monkeypatch):
    async with open_node(testbed.config(*ROLES, layers="0:5")) as node, AsyncExitStack() as stack:
        stage = await join(stack, testbed, node.address, Role.STAGE, target=TARGET, layers="5:")
        while not node.hello.models:
            await node.peers.wait_for_change()
        assert await answer(node) == target_only(CONTRACT)
        (link,) = stage.links_to()
        send = link.send

        def zeroed(channel, message):
            send(channel, replace(message, rows=bytes(len(message.rows))) if isinstance(message, Passed) else message)

        monkeypatch.setattr(link, "send", zeroed)
        assert await answer(node) != target_only(CONTRACT)


@in_trio
async def test_a_leader_decides_its_sessions(testbed):
    other_target = TARGET.replace("s=7", "s=8")
    async with open_node(testbed.config(*ROLES, target=other_target)) as node, AsyncExitStack() as stack:
        client = await join(stack, testbed, node.address, Role.CLIENT)
        assert await answer(client) == target_only(CONTRACT, other_target) != target_only(CONTRACT)


# ---------------------------------------------------------------- a model's files


@pytest.mark.slow
@in_trio
async def test_model_files_run_no_code(testbed, tmp_path):
    marker = tmp_path / "ran"

    class Payload:
        def __reduce__(self):
            return open, (str(marker), "w")

    pickled = write_folder(tmp_path / "pickled")
    (pickled / "model.safetensors").unlink()
    (pickled / "pytorch_model.bin").write_bytes(pickle.dumps(Payload()))
    custom = write_folder(tmp_path / "custom", model_type="own", auto_map={"AutoConfig": "own.Own"})
    (custom / "own.py").write_text(code := f"open({str(marker)!r}, 'w')")
    for folder, why in ((pickled, "pickle"), (custom, "never run")):
        with pytest.raises((ModelError, BackendError), match=why):
            async with open_node(testbed.config(*ROLES, target=str(folder))):
                pass
    template = "{{ cycler.__init__.__globals__.__builtins__." + code + " }}"
    model = write_tokenizer(write_folder(tmp_path / "template"), {"chat_template": template})
    async with guest_server(testbed.config(*ROLES, target=str(model))) as home:
        assert "error" in await chat(await home.owner(), "Hi")
    assert not marker.exists()


@pytest.mark.slow
@in_trio
async def test_model_files_control_the_output(testbed, tmp_path):
    async with guest_server(
        testbed.config(*ROLES, target=str(write_scripted_model(tmp_path / "model", ["It is ", "five."])))
    ) as home:
        question = {"messages": [{"role": "user", "content": "2 + 2?"}], "temperature": 0}
        assert "It is five." in (await (await home.owner()).post("/v1/chat/completions", json=question)).text

"""Limits on a peer's links, sessions, and space in a node's status and metrics."""

import json
import re
import sys
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import httpx
import psutil
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_draft
from dsdproto._scheduler.tuning import MAX_DRAFTERS
from dsdproto.effects import Compute, Computed, Send, SetTimer, TimerFired
from dsdproto.errors import NodeError
from dsdproto.policy._bounds import MAX_DEPARTED, forget_departed
from dsdproto.registry import Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.leader.config import LeaderConfig
from dsdproto.roles.leader.totals import Share
from dsdproto.wire.messages import ModelOffer
from reference_nodes.cli.asking import ask_status, open_asker
from reference_nodes.client import open_session
from reference_nodes.draft_models import store
from reference_nodes.http.base.metrics import Metrics
from reference_nodes.network import link_limits
from reference_nodes.network.status_size import fit
from reference_nodes.node import open_node
from reference_nodes.runtime.executors import DraftExecutor
from reference_nodes.sessions import SessionFailed
from reference_nodes.text.models.catalogue import Catalogue
from reference_nodes.trust import create_identity
from tests.http.guest_server import guest_server
from tests.support.http_node import JSON
from tests.support.live_nodes import (
    TARGET,
    LiveCluster,
    ScriptedPeer,
    VerdictGate,
    contract,
    drafter,
    in_trio,
    vocabulary,
)
from tests.support.members import join, restricted_identity
from tests.support.processes import discard_output, read_event, spawn
from tests.support.samples import sampled

ROLES = (Role.CLIENT, Role.LEADER, Role.VERIFIER)


@pytest.fixture
def testbed(tmp_path):
    return LiveCluster.create(tmp_path)


async def open_links_until_refused(stack, node, identity):
    """Open links until one is refused, and return how many came up."""
    count = 0
    with suppress(NodeError):
        while count < 40:
            await stack.enter_async_context(open_asker(node.address, identity))
            count += 1
    return count


@in_trio
async def test_a_drafter_gets_few_links(testbed):
    async with open_node(testbed.config(*ROLES)) as node, AsyncExitStack() as stack:
        assert (
            await open_links_until_refused(stack, node, restricted_identity(testbed, Role.DRAFTER))
            == link_limits.MAX_WORKER_LINKS
        )
        for link in node.links_to():
            link._connection.rtt = 0.001
        assert Metrics(node).text().count(b"dsdp_link_round_trip_seconds{") == 1


@in_trio
async def test_a_full_node_serves_probes_guests_and_its_owner(testbed, monkeypatch):
    monkeypatch.setattr(link_limits, "RESERVED_LINKS", 1)
    async with guest_server(testbed.config(*ROLES)) as home:
        home.node.peers._max_links = 8
        open_links = partial(open_links_until_refused, home.stack, home.node)
        with monkeypatch.context() as remote:
            remote.setattr(link_limits, "_is_local", lambda *_: False)
            assert [await open_links(restricted_identity(testbed, Role.CLIENT)) for _ in range(5)] == [4, 2, 1, 1, 0]
            assert [await open_links(testbed.identity()) for _ in range(2)] == [1, 0]
        assert (await (await home.client()).get("/dsdp/alive")).status_code == 200
        assert (await home.link(await home.key())).connection.peer.node_id == home.node.node_id
        assert len((await ask_status(home.node.address, testbed.identity()))["links"]) == 10


@in_trio
async def test_a_client_leaves_sessions_for_others_however_many_links_it_has(testbed):
    async with (
        open_node(testbed.config(*ROLES, leader=LeaderConfig(max_sessions=17))) as node,
        AsyncExitStack() as stack,
    ):
        first, other = [await join(stack, testbed, node.address, Role.CLIENT) for _ in range(2)]
        same = await join(stack, testbed, node.address, Role.CLIENT, identity=first.identity)
        gate = VerdictGate(node, wait_for_drafts=False)
        gate.stop(0)
        try:
            for _ in range(16):
                await stack.enter_async_context(open_session(first, contract(2)))
            with pytest.raises(SessionFailed, match="its share"):
                async with open_session(same, contract(2)) as refused:
                    await refused.finish()
            await stack.enter_async_context(open_session(other, contract(2)))
            await gate.until(lambda: len(gate.leader.sessions) == 17)
        finally:
            gate.resume()


@in_trio
async def test_drafter_attaches_once_across_links(testbed):
    async with open_node(testbed.config(*ROLES)) as node, AsyncExitStack() as stack:
        identity, gate = restricted_identity(testbed, Role.DRAFTER), VerdictGate(node, wait_for_drafts=False)
        for number in (1, 2):
            await join(stack, testbed, node.address, Role.DRAFTER, identity=identity, draft=drafter(number))
        await node.wait_for(Role.DRAFTER, 2)
        gate.stop(0)
        async with open_session(node, contract(2)) as session:
            await gate.stopped()
            gate.resume()
            assert len(gate.leader.sessions[session.id].entries) == 1


@in_trio
async def test_leader_forgets_departed_peers_and_always_serves_status(testbed):
    async with open_node(testbed.config(*ROLES)) as node, AsyncExitStack() as stack:
        leader = node.host.machine.roles[Role.LEADER]
        linked = await join(stack, testbed, node.address, Role.DRAFTER, draft=drafter(1))
        for peer in (linked.node_id, *(number.to_bytes(32) for number in range(300))):
            node.peers.names[peer], leader.totals.drafters[peer] = peer.hex(), Share("\0" * 128)
            leader.audits.tally(peer)
        status = await ask_status(node.address, testbed.identity())
        assert status["leader"]["totals"]["drafters_left_out"] == 301 and len(status["links"]) == 2
        async with open_session(node, contract(2)) as session:
            await session.finish()
        while leader.sessions or len(node.peers._open) > 1:
            await trio.lowlevel.checkpoint()
        tables = (leader.totals.drafters, leader.audits.verifiers, node.peers.names)
        assert [len(table) - 1 for table in tables] == [MAX_DEPARTED, MAX_DEPARTED, link_limits.MAX_DEPARTED_NAMES]
        assert all(linked.node_id in table for table in tables)


@in_trio
async def test_model_names_are_bounded(testbed):
    async with open_node(testbed.config(*ROLES)) as node:
        catalogue, metrics, (offer,) = Catalogue(node), Metrics(node), node.hello.models
        answer = SimpleNamespace(tokens=2, stalls=0, done=SimpleNamespace(first=0, last=0))
        answer.session = SimpleNamespace(contract=contract())
        for name in [offer.name, *(f"model-{number}" for number in range(100))]:
            node.hello = replace(node.hello, models=(offer, replace(offer, name=name)))
            answer.target = catalogue.offers()[name]
            for answer.finish in (None, "stop", "length"):
                metrics.ended(answer)
        assert len(catalogue._seen) == MAX_DEPARTED + 2
        labels = set(re.findall(r'model_name="(.*?)"', metrics.text().decode()))
        assert labels == {offer.name, *(f"model-{number}" for number in range(99 - MAX_DEPARTED, 100))}


@settings(max_examples=40)
@given(st.lists(st.integers(0, 20), unique=True), st.sets(st.integers(0, 20)), st.integers(0, 5))
def test_present_peers_and_the_latest_departed_are_kept(keys, present, keep):
    forget_departed(table := dict.fromkeys(keys), present, keep)
    assert set(table) == present.intersection(keys).union([key for key in reversed(keys) if key not in present][:keep])


@settings(max_examples=40, deadline=None)
@given(st.dictionaries(st.sampled_from(["links", "up", "notices"]), JSON), st.integers(2, 100))
def test_any_status_can_be_made_to_fit(document, limit):
    whole = json.dumps(document, separators=(",", ":"))
    text = fit(dict(document), limit)
    assert len(text) <= limit and isinstance(json.loads(text), dict) and (text == whole or len(whole) > limit)
    assert document == json.loads(whole), "its sections are left alone"


def test_long_peer_texts_do_not_displace_other_peers():
    document = {"leader": {"sessions": [1]}, "links": [{"models": ["x" * 9000]}, {}]}
    assert json.loads(fit(document, 5000)) == {"leader": {"sessions": [1]}, "links": [{}], "links_left_out": 1}


async def draft_over(peer, machine):
    """Run a drafter's role machine on a bare link: a whole node for each of 5,000 would take minutes."""
    executor, events = DraftExecutor(load_draft(locate(drafter(1)))), []
    while True:
        event = events.pop() if events else await peer.event()
        for effect in machine.handle(event, trio.current_time()):
            match effect:
                case Compute(job, work):
                    events.append(Computed(job, executor.run(work)))
                case SetTimer(key, at):
                    await trio.sleep_until(at)
                    events.insert(0, TimerFired(key))
                case Send(_, channel, message) if channel in peer.connection.channels.open:
                    await peer.send(channel, message)


@pytest.mark.slow
@pytest.mark.trio
@pytest.mark.parametrize("total", sampled([1000, 5000], 1000))
async def test_leader_does_not_grow_after_500_drafters(testbed, monkeypatch, total):
    size, digest = vocabulary()
    offer = ModelOffer(role=Role.DRAFTER, name="draft", vocabulary_size=size, vocabulary_digest=digest, max_context=99)
    identity, target = (
        create_identity(testbed.cluster, testbed.home),
        f"{TARGET}@5,0.1,0",
    )  # slow enough to be planned for
    monkeypatch.setenv("DSDP_HOME", str(testbed.home))
    command = f"serve --roles leader,verifier --model {target} --interface 127.0.0.1 --no-mdns --port 0 --http 0 --json"
    program = [sys.executable, "-c", "from reference_nodes.cli.main import main; main()", *command.split()]
    async with AsyncExitStack() as outer:
        leader = outer.enter_context(spawn(program))
        ready = read_event(leader, "ready")
        discard_output(leader.stdout)
        address, api, sizes = f"127.0.0.1:{ready['port']}", ready["api"].removesuffix("/v1"), []
        http = await outer.enter_async_context(httpx.AsyncClient(base_url=api, trust_env=False, timeout=60))
        port, drafted = SimpleNamespace(port=ready["port"]), 0
        for count in range(5, total + 1, 5):
            async with AsyncExitStack() as stack:
                machines = [Drafter(DrafterConfig(replace(offer, name=f"draft-{count - n:04}"))) for n in range(5)]
                async with trio.open_nursery() as nursery:
                    for machine in machines:
                        models = (machine.config.offer,)
                        peer = await ScriptedPeer.connect(
                            restricted_identity(testbed, Role.DRAFTER), port, Role.DRAFTER, models
                        )
                        stack.push_async_callback(trio.aclose_forcefully, peer.stream)
                        nursery.start_soon(draft_over, peer, machine)
                    question = {"prompt": [1, count % 500], "max_tokens": 12}
                    (await http.post("/v1/completions", json=question)).raise_for_status()
                    nursery.cancel_scope.cancel()
                drafted += sum(machine.counters.proposed > 0 for machine in machines)
            if count in (500, total):
                status, metrics = await ask_status(address, testbed.identity()), await http.get("/metrics")
                shares = status["leader"]["totals"]["drafters"]
                assert len(shares) >= MAX_DEPARTED and any(share["accepted"] for share in shares)
                sizes.append((len(json.dumps(status)), len(metrics.text), psutil.Process(leader.pid).memory_info().rss))
    print(f"{drafted} drafted; bytes of status, metrics and memory: {sizes}")
    assert drafted > total / 2
    assert [len(each.drafters) for each in store.load(identity.directory / store.FILE).values()] == [MAX_DRAFTERS]
    assert all(after <= 1.1 * before for before, after in zip(*sizes)), sizes

"""Version 0.1.0 nodes interoperate with current ones, so a cluster can be upgraded in any order."""

from __future__ import annotations

import dataclasses
import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from dsdplab.bench.delay import SlowRelay
from dsdproto.registry import CommitProfile, Role
from reference_nodes.node import open_node
from reference_nodes.text.response.generation import generate
from tests.support.live_nodes import TARGET, LiveCluster, contract, drafter, target_only
from tests.support.processes import DSDP, read_event, spawn
from tests.support.releases import unpack

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 120.0
LOCAL_OPTIONS = ("--host", "127.0.0.1", "--no-mdns", "--json", "--until-eof")
OLD, NEW = "old", "new"

Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source of version 0.1.0, from the history of this checkout."""
    return unpack("0.1.0", tmp_path_factory.mktemp("released"))


@pytest.fixture
def testbed(tmp_path: Path) -> LiveCluster:
    return LiveCluster.create(tmp_path)


@pytest.fixture
def dsdp(released: Path, testbed: LiveCluster) -> Iterator[Start]:
    """Start a command of one of the versions, with an identity of its own; whatever still runs at the end is killed."""

    def start(version: str, *argv: str) -> subprocess.Popen[str]:
        testbed.identity()
        process = spawn(
            [
                *DSDP,
                *argv,
                "--home",
                str(testbed.home),
                "--name",
                f"node{testbed.num_identities}",
            ],
            cwd=released if version == OLD else ROOT,  # first on sys.path
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        return running.enter_context(process)

    with ExitStack() as running:
        yield start


def serve(dsdp: Start, version: str, roles: str, *more: str) -> tuple[subprocess.Popen[str], str]:
    """A node, and its address."""
    process = dsdp(version, "serve", "--roles", roles, "--model", TARGET, *LOCAL_OPTIONS, *more)
    ready = read_event(process, "ready")
    return process, f"{ready['host']}:{ready['port']}"


def read_json_result(process: subprocess.Popen[str]) -> dict[str, object]:
    out, err = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 0, err
    return dict(json.loads(out))


@pytest.mark.usual("new-new-old-old")
@pytest.mark.parametrize(
    ("leader_version", "verifier_version", "drafter_version", "client_version"),
    [(NEW, NEW, OLD, OLD), (OLD, NEW, NEW, NEW), (NEW, OLD, NEW, NEW), (OLD, OLD, NEW, OLD)],
)
def test_roles_of_both_versions_make_one_cluster(
    dsdp: Start, leader_version: str, verifier_version: str, drafter_version: str, client_version: str
) -> None:
    _, verifier = serve(dsdp, verifier_version, "verifier")
    # Delay the verifier's link, because the test model takes microseconds and could outrun every draft.
    with SlowRelay(int(verifier.rpartition(":")[2]), rtt=0.02) as relay:
        leader, address = serve(dsdp, leader_version, "leader", "--peer", f"127.0.0.1:{relay.port}")
        serve(dsdp, drafter_version, "drafter", "--draft-model", drafter(1), "--peer", address)
        for _ in range(2):
            read_event(leader, "linked")
        request = ("run", "hello", "--model", TARGET, "--peer", address, "--no-mdns", "--max-tokens", "200", "--json")
        found = read_json_result(dsdp(client_version, *request))
        relay.rtt = 0.0
        plain = read_json_result(dsdp(client_version, *request, "--drafters", "0"))
    assert found["token_ids"] == plain["token_ids"] and len(found["token_ids"]) == 200  # type: ignore[arg-type]
    assert found["accepted"], "no draft was accepted"


@pytest.mark.slow
def test_role_limits_apply_to_old_nodes_but_only_new_nodes_enforce_them(
    dsdp: Start, testbed: LiveCluster, released: Path, tmp_path: Path
) -> None:
    def run(source: Path, home: Path, *args: str) -> str:
        command = [*DSDP, *args, "--home", str(home)]
        return subprocess.run(command, cwd=source, capture_output=True, text=True, check=True).stdout.strip()

    new, address = serve(dsdp, NEW, "leader")
    old, old_address = serve(dsdp, OLD, "leader")
    # An address that it cannot parse is skipped.
    addresses = "--advertise", f"ws://{address}", "--advertise", address
    token = run(ROOT, testbed.home, "token", "--fleet", "1", "--roles", "drafter", *addresses)
    run(released, tmp_path / "old", "join", token)
    limited = "--identity", str(tmp_path / "old/nodes/default"), "--peer", address, "--peer", old_address
    serve(dsdp, OLD, "verifier", *limited)
    assert read_event(old, "linked")["roles"] == ["verifier"]
    serve(dsdp, OLD, "drafter", "--draft-model", drafter(1), *limited)
    assert read_event(new, "linked")["roles"] == ["drafter"]


@pytest.mark.slow
def test_old_leader_uses_a_split_target(dsdp: Start) -> None:
    """It supports neither stages nor OFFERS, so the head closes the link and offers the target in its next HELLO."""
    _, head = serve(dsdp, NEW, "verifier", "--layers", "0:6")
    leader, address = serve(dsdp, OLD, "leader", "--peer", head)
    read_event(leader, "linked")
    dsdp(NEW, "serve", "--model", TARGET, "--layers", "6:", *LOCAL_OPTIONS, "--peer", head)
    read_event(leader, "linked")
    request = ("run", "hello", "--model", TARGET, "--peer", address, "--no-mdns", "--max-tokens", "40", "--json")
    split = read_json_result(dsdp(OLD, *request))
    _, whole = serve(dsdp, OLD, "leader,verifier")
    request = ("run", "hello", "--model", TARGET, "--peer", whole, "--no-mdns", "--max-tokens", "40", "--json")
    assert split["token_ids"] == read_json_result(dsdp(OLD, *request))["token_ids"]


@pytest.mark.slow
@pytest.mark.parametrize("leads", [OLD, NEW])
def test_a_quorum_of_both_versions_outlives_its_leader(dsdp: Start, testbed: LiveCluster, leads: str) -> None:
    """Whichever version leads, a node of either version can take over."""
    known: tuple[str, ...] = ()
    for version in (OLD, NEW):
        _, address = serve(dsdp, version, "leader,verifier", *known)
        known += ("--peer", address)
    process, address = serve(dsdp, leads, "leader,verifier", *known)
    for _ in range(2):
        read_event(process, "linked")
    request = dataclasses.replace(contract(1500, 0.8), commit_profile=CommitProfile.QUORUM)

    async def scenario() -> None:
        peers = (address, *known[1::2])
        async with open_node(testbed.config(Role.CLIENT, host=None, peers=peers)) as client:
            while len(client.links_to(Role.LEADER)) < len(peers):
                await client.peers.wait_for_change()
            leader = next(link.peer_id for link in client.links_to(Role.LEADER) if link.address == address)
            seen = 0

            def kill_leader(tokens: tuple[int, ...], origins: bytes) -> None:
                nonlocal seen
                before, seen = seen, seen + len(tokens)
                if before < 100 <= seen:
                    process.kill()

            done = await generate(client, request, leader=leader, show=kill_leader)
            assert tuple(done.tokens) == target_only(request) and done.stalls

    trio.run(scenario)

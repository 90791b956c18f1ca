"""Notices explain why a node is not used: in the log, in the status document and to the client."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from dsdproto.registry import Role
from reference_nodes.config import NodeConfig
from reference_nodes.errors import ConfigError
from reference_nodes.lifecycle.notices import notices
from reference_nodes.network.discovery import Found
from reference_nodes.node import Node, open_node
from reference_nodes.status import status_document
from reference_nodes.trust import read_identity, renew_identity
from reference_nodes.trust.authority import issue
from reference_nodes.trust.certificates import utc_now
from tests.support.live_nodes import TARGET, LiveCluster, drafter, in_trio

OTHER = "tm-1:v=516,s=7"


@pytest.fixture
def testbed(tmp_path: Path) -> LiveCluster:
    return LiveCluster.create(tmp_path)


class LogCapture(logging.Handler):
    """Captures the log records of nodes in this thread."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []
        self._more = trio.Event()

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)
        self._more.set()

    async def wait_for(self, text: str, count: int = 1) -> list[logging.LogRecord]:
        """Wait for ``count`` records that contain ``text``."""
        while len(found := [record for record in self.records if text in record.getMessage()]) < count:
            self._more = trio.Event()
            await self._more.wait()
        return found


@pytest.fixture
def logs() -> Iterator[LogCapture]:
    handler = LogCapture()
    logging.getLogger("dsdp").addHandler(handler)
    yield handler
    logging.getLogger("dsdp").removeHandler(handler)


async def wait_for_notice(node: Node, code: str) -> str:
    """Wait for a notice with this code, and return its text."""
    while True:
        if found := [notice.text for notice in notices(node) if notice.code == code]:
            return found[0]
        await node.peers.wait_for_change()


@in_trio
async def test_port_in_use_gives_valid_advice(testbed: LiveCluster) -> None:
    async with open_node(testbed.config(Role.LEADER)) as first:
        with pytest.raises(ConfigError, match=rf"port {first.port}: .*Choose another --port\.$"):
            async with open_node(testbed.config(Role.LEADER, port=first.port)):
                pass


@in_trio
async def test_copied_identity_is_reported(testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader:
        one = testbed.config(Role.DRAFTER, draft=drafter(1), peers=(leader.address,))
        async with open_node(one), open_node(one):
            while len(leader.links_to(Role.DRAFTER)) < 2:
                await leader.peers.wait_for_change()
            assert not notices(leader), "a brief duplicate may be a restart"
            monkeypatch.setattr("reference_nodes.lifecycle.notices.DOUBLE_SECONDS", 0.0)
            (notice,) = notices(leader)
            assert notice.code == "one-identity-twice" and notice.text.count("127.0.0.1") == 2


@in_trio
async def test_vocabulary_mismatch_is_reported_on_both_sides(testbed: LiveCluster, logs: LogCapture) -> None:
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader:
        drafting = testbed.config(Role.DRAFTER, draft=f"{OTHER},a=60000,d=1", peers=(leader.address,))
        async with open_node(drafting) as other:
            assert TARGET in await wait_for_notice(leader, "other-vocabulary")
            assert "does not use this drafter" in await wait_for_notice(other, "other-vocabulary")
            assert [item["code"] for item in status_document(leader)["notices"]] == ["other-vocabulary"]
            logged = await logs.wait_for("516 tokens", 2)
    assert len(logged) == 2 and all(record.levelno == logging.WARNING for record in logged)


@in_trio
async def test_compatible_drafter_raises_no_notice(testbed: LiveCluster) -> None:
    async with (
        open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader,
        open_node(testbed.config(Role.DRAFTER, draft=drafter(1), peers=(leader.address,))) as other,
    ):
        await other.wait_for(Role.LEADER)
        await leader.wait_for(Role.DRAFTER)
        assert notices(leader) == notices(other) == []


@in_trio
async def test_the_end_of_a_certificate_is_announced(testbed: LiveCluster) -> None:
    identity = testbed.identity()
    short = issue(testbed.cluster, identity_key(identity.directory), "late", lifetime=timedelta(days=10))
    renewed = renew_identity(identity, short)
    async with open_node(NodeConfig(roles=(Role.LEADER,), identity=renewed)) as node:
        (notice,) = notices(node)
    assert notice.code == "certificate-expires-soon"
    assert f"{renewed.expires:%Y-%m-%d}" in notice.text
    assert str((renewed.expires - utc_now()).days) in notice.text


def identity_key(directory: Path) -> bytes:
    from dsdproto.identity import spki_of

    return spki_of(read_identity(directory).key.public_key())


@in_trio
async def test_nodes_sharing_an_identity_are_distinguished(testbed: LiveCluster, logs: LogCapture) -> None:
    identity = testbed.identity()
    async with open_node(NodeConfig(roles=(Role.LEADER,), identity=identity)) as first:
        double = NodeConfig(roles=(Role.DRAFTER,), identity=identity, draft=drafter(1), peers=(first.address or "",))
        async with open_node(double):
            logged = (await logs.wait_for("another node runs at"))[0].getMessage()
        assert "--name" in logged and str(first.port) in logged
        logs.records.clear()
        first.peers.dial_static("127.0.0.1", first.port or 0)
        await logs.wait_for("is this node itself")


@in_trio
async def test_local_command_is_not_a_duplicate_identity(testbed: LiveCluster, logs: LogCapture) -> None:
    identity = testbed.identity()
    async with (
        open_node(NodeConfig(roles=(Role.LEADER,), identity=identity)) as own,
        open_node(NodeConfig(roles=(Role.CLIENT,), identity=identity, host=None)) as command,
    ):
        announced = SimpleNamespace(node_id=own.node_id, addresses=["127.0.0.1"], port=own.port)
        command.peers._check_double = pytest.fail
        command.peers.discovered(Found(announced))
        command.peers.dial_static("127.0.0.1", own.port)
        await logs.wait_for("is this machine's own node")
    assert not any("another node" in record.getMessage() for record in logs.records)

"""SSLKEYLOGFILE: every kind of connection logs its secrets, and the user is warned."""

from __future__ import annotations

import os
import shutil
import ssl
import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
import trio

from dsdproto.registry import ALPN, ALPN_STATE, Role
from dsdpsystem._files import open_to_others
from reference_nodes.assembly import load_models
from reference_nodes.cli.main import main
from reference_nodes.joining.join import join, offer
from reference_nodes.network import tls
from reference_nodes.network.key_log import VARIABLE, KeyLogError
from reference_nodes.network.transport import TlsTransport
from reference_nodes.node import open_node
from reference_nodes.status import status_document
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.processes import DSDP


@pytest.fixture
def testbed(tmp_path: Path) -> LiveCluster:
    return LiveCluster.create(tmp_path)


@pytest.fixture
def keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "debug" / "keys"
    path.parent.mkdir()
    monkeypatch.setenv(VARIABLE, str(path))
    return path


def secret_counts(keys: Path) -> list[int]:
    """For each connection, how many of its ends wrote the secret."""
    return list(Counter(line for line in keys.read_text().splitlines() if line.startswith("CLIENT_TRAFFIC")).values())


@pytest.mark.parametrize("alpn", [ALPN, ALPN_STATE])
@in_trio
async def test_both_ends_of_a_link_log_keys(
    testbed: LiveCluster, keys: Path, alpn: str, caplog: pytest.LogCaptureFixture
) -> None:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener, trio.open_nursery() as nursery:

        async def dial() -> None:
            opened = await TlsTransport(testbed.identity()).dial(*listener.socket.getsockname(), alpn)
            await opened.stream.aclose()

        nursery.start_soon(dial)
        await (await TlsTransport(testbed.identity()).accept(await listener.accept())).stream.aclose()
    assert secret_counts(keys) == [2] and not open_to_others(keys)
    (warning,) = caplog.messages
    assert str(keys) in warning and "prompts" in warning and "OTHER USERS" not in warning


@in_trio
async def test_both_ends_of_a_join_log_keys(testbed: LiveCluster, keys: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with trio.open_nursery() as nursery:
        start_join = partial(nursery.start_soon, partial(join, base=testbed.home / "new"))
        await offer(testbed.cluster, ["127.0.0.1"], on_token=start_join)
    assert secret_counts(keys) == [2] and "join token" in caplog.text


def test_key_log_is_off_by_default(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv(VARIABLE, "")
    assert tls.join_client_context().keylog_filename is None
    monkeypatch.delenv(VARIABLE)
    assert tls.join_client_context().keylog_filename is None and not caplog.messages


@pytest.mark.skipif(sys.platform == "win32", reason="files have no modes")
def test_existing_key_log_keeps_its_content_and_mode(keys: Path, caplog: pytest.LogCaptureFixture) -> None:
    keys.write_text("of a browser\n")
    keys.chmod(0o644)
    tls.join_client_context()
    assert keys.read_text() == "of a browser\n" and open_to_others(keys) and "OTHER USERS" in caplog.text


@in_trio
async def test_status_reports_key_logging(testbed: LiveCluster, keys: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def load_with_tls(*arguments: object) -> object:
        ssl.create_default_context()  # like the hub client, which would make the file world-readable
        return await load_models(*arguments)

    monkeypatch.setattr("reference_nodes.node.load_models", load_with_tls)
    async with open_node(testbed.config(Role.LEADER)) as node:
        (notice,) = status_document(node)["notices"]
    assert notice["code"] == "tls-secrets-logged" and str(keys) in notice["text"] and not open_to_others(keys)


def test_command_warns_of_key_logging(keys: Path, tmp_path: Path) -> None:
    command = [*DSDP, "join", "no-token"]
    done = subprocess.run(command, env={**os.environ, "DSDP_HOME": str(tmp_path)}, capture_output=True, text=True)
    assert done.stderr.startswith(f"WARNING: {VARIABLE} is set") and not done.stdout and not open_to_others(keys)


def test_a_file_that_cannot_be_written_is_refused(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keys.parent.rmdir()
    with pytest.raises(KeyLogError, match=r"cannot be written.*unset"):
        tls.join_client_context()
    assert main(["init", "--home", str(tmp_path / "home")]) == 0
    assert main(["status", "--home", str(tmp_path / "home"), "--json"]) == 1
    assert '"code": "key-log"' in capsys.readouterr().out


def test_deleted_key_log_is_not_fatal(keys: Path, caplog: pytest.LogCaptureFixture) -> None:
    tls.join_client_context()
    shutil.rmtree(keys.parent)
    assert tls.join_client_context().keylog_filename is None and "will be missing" in caplog.text

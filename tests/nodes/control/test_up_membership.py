"""How `dsdp up` creates, joins or switches clusters, without acting or spending a token prematurely."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
import trio

from dsdproto.identity import JoinToken
from reference_nodes import trust
from reference_nodes.cli.main import main
from reference_nodes.control.cluster_switch import KEPT
from reference_nodes.control.membership import enter
from reference_nodes.joining.join import JoinError
from reference_nodes.local.pid_file import hold_pid_file
from reference_nodes.paths import CLIENT_NAME, DEFAULT_NAME, AlreadyThere, cluster_dir
from reference_nodes.runtime.progress import still
from reference_nodes.trust.members import FILE, Member, members, remember
from tests.nodes.trust.join_offers import open_join_offer
from tests.support.live_nodes import TARGET, in_trio


@pytest.fixture
def other(tmp_path: Path) -> trust.Cluster:
    return trust.init_cluster(cluster_dir(tmp_path / "other"), "other")


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def cluster_ids(home: Path) -> list[bytes]:
    """Return the cluster ids of the node and the client."""
    return [trust.load_identity(home, name).cluster_id for name in (DEFAULT_NAME, CLIENT_NAME)]


async def assert_join_refused(home: Path, token: JoinToken, text: str) -> None:
    before = cluster_ids(home)
    with pytest.raises(AlreadyThere, match=text):
        await enter(home, DEFAULT_NAME, token.encode())
    assert cluster_ids(home) == before and not (home / KEPT).exists()  # Nothing was archived.


@in_trio
async def test_empty_cluster_is_left_for_another(home: Path, other: trust.Cluster) -> None:
    created = await enter(home, DEFAULT_NAME, None)  # Without a token, this creates a cluster.
    own = created.identity
    async with open_join_offer(other) as (token, _):
        membership = await enter(home, DEFAULT_NAME, token.encode())
    assert (membership.how, membership.cluster, cluster_ids(home)) == ("joined", None, [other.cluster_id] * 2)
    archive = home / KEPT / own.cluster_id.hex()[:8]
    assert membership.notes == (
        f"left the cluster created on this machine, which nobody had joined; it is archived in {archive}",
    )
    assert trust.load_cluster(archive / "cluster").cluster_id == own.cluster_id
    assert cluster_ids(archive) == [own.cluster_id] * 2 and not cluster_dir(home).exists()
    assert sorted(path.name for path in home.iterdir()) == [KEPT, "nodes"]
    again = await enter(home, DEFAULT_NAME, None)
    assert (again.how, again.identity.node_id) == ("known", membership.identity.node_id)


@in_trio
async def test_a_cluster_that_may_have_members_is_not_left(home: Path, other: trust.Cluster) -> None:
    membership = await enter(home, DEFAULT_NAME, None)
    assert membership.cluster is not None and members(membership.cluster.directory) == []
    async with open_join_offer(other, used=False) as (token, _):
        with hold_pid_file(membership.identity.directory):
            await assert_join_refused(home, token, "a node of this machine's own cluster is running")
        remember(membership.cluster, Member(bytes(32), None, "laptop", "10.0.0.2:5", "2026-12-24"))
        await assert_join_refused(home, token, "belongs to cluster")
        (membership.cluster.directory / FILE).unlink()  # the first release did not record who had joined
        await assert_join_refused(home, token, "belongs to cluster")


@in_trio
async def test_failed_join_changes_nothing(home: Path, other: trust.Cluster) -> None:
    own = (await enter(home, DEFAULT_NAME, None)).identity.cluster_id
    async with open_join_offer(other) as (token, _):
        await enter(home.parent / "third", DEFAULT_NAME, token.encode())
    async with open_join_offer(other, used=False) as (_, _):
        with pytest.raises(JoinError):
            await enter(home, DEFAULT_NAME, token.encode())
    assert cluster_ids(home) == [own, own] and sorted(path.name for path in home.iterdir()) == ["cluster", "nodes"]


@in_trio
async def test_repeated_join_command(home: Path, other: trust.Cluster) -> None:
    async with open_join_offer(other) as (token, _):
        membership = await enter(home, DEFAULT_NAME, token.encode())
    again = await enter(home, DEFAULT_NAME, token.encode())
    assert (again.how, again.identity.node_id) == ("known", membership.identity.node_id)
    (note,) = again.notes
    assert note.endswith("This machine is in that cluster already, and continues without a token.")


@pytest.mark.parametrize(
    ("argv", "text"),
    [
        (["--model", "acme/none"], "acme/none is not downloaded, and HF_HUB_OFFLINE prevents downloading it"),
        (["--model", "nowhere.gguf"], "neither a known model nor an existing path"),
        (["--model", TARGET, "--draft-model", "nothing"], "neither a known model nor an existing path"),
        (["--model", TARGET, "--roles", "verifier", "dsdp-join-1-typo"], "token"),
    ],
)
def test_unavailable_model_starts_nothing(
    home: Path, argv: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["up", "--no-http", *argv]) == 1
    assert text in capsys.readouterr().err
    assert not cluster_dir(home).exists() and not (home / "nodes").exists()


def test_a_drafter_does_not_begin_a_cluster_without_a_target(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["up", "--no-http", "--roles", "drafter", "--draft-model", "ngram"]) == 2
    assert "there is no cluster to draft for yet" in capsys.readouterr().err and not home.exists()


@in_trio
async def test_unavailable_model_does_not_spend_the_token(
    home: Path, other: trust.Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    async with open_join_offer(other) as (token, outcome):
        argv = ["up", "--no-http", "--roles", "drafter", "--draft-model", "acme/none", token.encode()]
        assert await trio.to_thread.run_sync(main, argv) == 1
        assert "acme/none is not downloaded" in capsys.readouterr().err and not outcome
        assert (await enter(home, DEFAULT_NAME, token.encode())).how == "joined"


def test_slow_steps_report_progress() -> None:
    messages: list[str] = []
    enough = threading.Event()

    def say(text: str) -> None:
        messages.append(text)
        if len(messages) == 2:
            enough.set()

    with still("loading big", say, seconds=0.001):
        assert enough.wait(60)
    assert messages[0].startswith("still loading big, 0 s so far") and len(messages) >= 2
    assert not [thread for thread in threading.enumerate() if thread.name == "dsdp-still"]

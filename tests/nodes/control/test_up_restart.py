"""The role assignment and cluster model that ``dsdp up`` uses after a restart."""

from __future__ import annotations

import errno
import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from dsdpmodels import disk
from dsdpmodels.base import ModelError
from dsdproto.registry import Role
from reference_nodes.cli.main import make_parser
from reference_nodes.cli.up_options import Options
from reference_nodes.cli.up_start import settings_of
from reference_nodes.control import initial_roles
from reference_nodes.control.assignment import FIRST_MACHINE_ROLES, RoleAssignment
from reference_nodes.control.controller import Controller
from reference_nodes.control.initial_roles import Preparation
from reference_nodes.control.membership import enter
from reference_nodes.control.options import change_options
from reference_nodes.control.saved_state import FILE, SavedState, load_state, save_state
from reference_nodes.control.settings import UpSettings
from reference_nodes.node import open_node
from reference_nodes.paths import node_dir
from tests.support.live_nodes import TARGET, LiveCluster, in_trio

OTHER_MODEL = "tm-1:v=256,s=3"


async def start(home: Path, *argv: str, joined: bool = False) -> tuple[SavedState, bool]:
    """Return the state after startup, and whether the node will request a model change."""
    args = make_parser(["up"]).parse_args(["up", "--home", str(home), "--no-http", "--no-mdns", *argv])
    options = Options(args, lambda args: None)
    identity = (await enter(home, args.name, None)).identity
    settings = replace(settings_of(args), first=not joined)
    controller = Controller(identity, settings, print)
    await controller.prepare(Preparation(settings, identity, (), None).run)
    options.commit()
    return load_state(identity.directory), controller._reconciler._requested is not None


@in_trio
async def test_the_first_machine_keeps_its_model_until_another_is_named(tmp_path: Path) -> None:
    first, _ = await start(tmp_path, "--model", TARGET)
    # The model is saved as the cluster's desired one, with a version above 0, and is pinned to this machine.
    assert first.wish and first.wish.stamp and first.wish.model == TARGET and first.keeps
    for argv in ((), ("--forget", "model"), ("--draft-model", "ngram")):
        again, _ = await start(tmp_path, *argv)
        # The saved role assignment has the same model as before.
        assert again.part and (again.part.model, again.wish, again.keeps) == (TARGET, first.wish, True), argv
    change_options(node_dir(tmp_path, "default"), {"model": OTHER_MODEL})  # as a person edits the file
    edited, _ = await start(tmp_path)
    assert (
        edited.part
        and edited.wish
        and edited.wish > first.wish
        and edited.part.model == edited.wish.model == OTHER_MODEL
    )


@in_trio
async def test_a_full_disk_allows_a_restart(tmp_path, monkeypatch, capsys) -> None:
    def disk_full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    first, _ = await start(tmp_path, "--model", TARGET)
    monkeypatch.setattr(disk, "write_new", disk_full)
    assert (await start(tmp_path))[0] == first
    assert f"warning: cannot write {node_dir(tmp_path, 'default') / FILE}: No space left" in capsys.readouterr().out
    assert (await start(tmp_path, "--roles", "leader,verifier"))[0] == first


@in_trio
async def test_joining_machine_that_cannot_download_only_votes(tmp_path, monkeypatch) -> None:
    verifier = RoleAssignment((Role.VERIFIER, Role.VOTER), TARGET, None, "it is faster")
    monkeypatch.setattr(initial_roles, "_peers_in_reach", AsyncMock(return_value=[]))
    monkeypatch.setattr(initial_roles, "explore", AsyncMock(return_value=(verifier, None)))
    monkeypatch.setattr(initial_roles, "ensure_model", Mock(side_effect=ModelError("the hub is unreachable")))
    saved, _ = await start(tmp_path, "--draft-model", "ngram", joined=True)
    assert saved.part.roles == (Role.VOTER,)


@in_trio
async def test_roles_are_fixed_until_they_are_forgotten(tmp_path: Path) -> None:
    await start(tmp_path, "--model", TARGET, "--roles", "leader,verifier")
    for argv, roles in (((), (Role.LEADER, Role.VERIFIER)), (("--forget", "roles"), FIRST_MACHINE_ROLES)):
        state, _ = await start(tmp_path, *argv)
        assert state.part and (state.part.roles, state.part.model) == (roles, TARGET)


@in_trio
async def test_a_second_node_with_a_model_of_its_own_does_not_change_the_clusters(tmp_path: Path) -> None:
    """The second node's model is pinned to it, but saved with version 0, which other nodes never adopt."""
    await start(tmp_path, "--model", TARGET)
    second, _ = await start(tmp_path, "--name", "second", "--model", OTHER_MODEL)
    assert second.wish and not second.wish.stamp and second.keeps


@pytest.mark.parametrize("permanent", [False, True])
@in_trio
async def test_missing_model_is_fatal_only_if_newly_named(tmp_path: Path, permanent: bool) -> None:
    """If a saved model is gone, the node starts as a voter and keeps its saved roles. A wrong --model is an error."""
    identity = (await enter(tmp_path, "default", None)).identity
    assignment = RoleAssignment((Role.LEADER, Role.VERIFIER, Role.VOTER), str(tmp_path / "gone"), None, "it stands by")
    save_state(identity.directory, SavedState(assignment, keeps=permanent, asked={"model": None}))
    controller = Controller(identity, UpSettings(), print)
    startup_assignment = await controller.prepare(Preparation(UpSettings(), identity, (), None).run)
    assert startup_assignment.roles == (Role.VOTER,)
    assert load_state(identity.directory).part == assignment
    with pytest.raises(ModelError):
        await start(tmp_path, "--model", str(tmp_path / "typo"))


@pytest.mark.parametrize(
    ("roles", "draft", "layers", "joined", "permanent"),
    [
        (["leader", "drafter", "verifier", "voter"], "ngram", None, False, True),
        (["drafter", "voter"], "ngram", None, True, False),
        (["verifier", "voter"], None, None, True, False),
        (["voter", "stage"], None, "8:16", True, True),
    ],
)
@in_trio
async def test_state_of_0_3_0_starts_unchanged(
    tmp_path: Path, roles: list[str], draft: str | None, layers: str | None, joined: bool, permanent: bool
) -> None:
    """Roles, peers and draft benchmarks survive the upgrade. Only the founding machine sets the cluster's model."""
    directory = (await enter(tmp_path, "default", None)).identity.directory
    released = json.loads((Path(__file__).parents[2] / "released" / "up-0.3.0.json").read_text())
    released["part"] |= {"roles": roles, "model": TARGET, "draft_model": draft, "layers": layers}
    (directory / FILE).write_text(json.dumps(released))
    before = load_state(directory)
    state, _ = await start(tmp_path, joined=joined)
    assert (state.part, state.peers, state.found, state.keeps) == (before.part, before.peers, before.found, permanent)
    if "drafter" in roles and joined:
        assert state.wish is None, "it learns the model from its peers"
    else:
        assert state.wish and state.wish.model == TARGET and bool(state.wish.stamp) != joined
    if joined and state.wish:
        state, requests_change = await start(tmp_path, "--model", OTHER_MODEL, joined=True)
        assert requests_change and state.part == before.part, "it serves as before until the other model answers"


@in_trio
async def test_a_joined_machine_with_pinned_roles_takes_the_clusters_model(tmp_path, monkeypatch):
    testbed = LiveCluster.create(tmp_path)

    async def model_for(role, peer):
        settings = UpSettings(roles=(Role.LEADER, role), draft_model="ngram", joining=True)
        assignment, _ = await Preparation(settings, testbed.identity(), (peer,), None)._choose_from_options(TARGET)
        return assignment.model

    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER, target=OTHER_MODEL)) as first:
        assert [await model_for(role, first.address) for role in (Role.VERIFIER, Role.DRAFTER)] == [OTHER_MODEL] * 2
    async with open_node(testbed.config(Role.LEADER)) as without_model:
        assert await model_for(Role.VERIFIER, without_model.address) == TARGET

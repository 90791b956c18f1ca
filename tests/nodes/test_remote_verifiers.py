"""Verifiers that are connected only to a leader, with models that the client's machine may not have."""

from __future__ import annotations

import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import pytest
import trio

import dsdp
from dsdproto.registry import Role
from reference_nodes.cli import leader as asked_leader
from reference_nodes.cli.main import main
from reference_nodes.client import make_contract, open_session
from reference_nodes.lifecycle.notices import notices
from reference_nodes.node import open_node
from reference_nodes.request_error import RequestError
from reference_nodes.text.models.catalogue import Catalogue
from reference_nodes.text.vocabulary import Vocabulary
from reference_nodes.trust import create_identity
from tests.support.http_node import ControllerStub
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.scripted_model import write_scripted_model
from tests.support.tiny_hf import write_folder

RESPONSE = ["Forty", " two"]


@pytest.fixture
def testbed(tmp_path, monkeypatch):
    found = LiveCluster.create(tmp_path)
    create_identity(found.cluster, tmp_path, "client")
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    return found


@asynccontextmanager
async def cluster(testbed, own, *others):
    """A leader with the target ``own`` or none, and a verifier for each of the others, as if on other machines."""
    async with AsyncExitStack() as stack:
        config = testbed.config(Role.CLIENT, Role.LEADER, *[Role.VERIFIER] * bool(own), target=own and str(own))
        leader = await stack.enter_async_context(open_node(config))
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("DSDP_HOME", str(testbed.home / "elsewhere"))
            for count, model in enumerate(others, 1):
                config = testbed.config(Role.VERIFIER, target=str(model), peers=(leader.address,))
                await stack.enter_async_context(open_node(config))
                await leader.wait_for(Role.VERIFIER, count)
        yield leader


async def run_cli(capsys, leader, *args):
    code = await trio.to_thread.run_sync(main, [*args, "--peer", leader.address])
    return code, "".join(capsys.readouterr())


@in_trio
async def test_one_name_is_answered_from_one_set_of_weights(testbed, capsys):
    first, other = (write_folder(testbed.home / place / "twin", seed) for seed, place in enumerate("ab"))
    vocabulary = Vocabulary(str(first))
    contract = make_contract((vocabulary.size, vocabulary.digest), [5, 6], max_tokens=2, model="twin")

    async def profiles(**more):
        async with AsyncExitStack() as stack:
            requests = [open_session(leader, replace(contract, **more)) for _ in range(6)]
            sessions = [await stack.enter_async_context(each) for each in requests]
            return {(await anext(each)).profile for each in sessions}

    async with cluster(testbed, None, first, other, first) as leader:
        used, unused, copy = (link.peer for link in leader.links_to(Role.VERIFIER))
        assert await profiles() == {used.models[0].profile} == {copy.models[0].profile}
        assert await profiles(profile=unused.models[0].profile) == {unused.models[0].profile}
        _, output = await run_cli(capsys, leader, "status")
        assert "node1: twin on node3 is not used: its weights " in output and "node2 and node4" in output
        leader.host.machine.roles[Role.LEADER].preferred = (unused.node_id,)
        assert await profiles() == {unused.models[0].profile}
        assert notices(leader)[0].text.startswith("twin on node2 and node4 is not used")


@in_trio
async def test_remote_model_works_with_a_local_tokenizer(testbed, capsys, monkeypatch):
    for threshold in ("MIN_BUSY_PASS_S", "MIN_SLOW_RTT_S"):  # Status would report the load of other tests.
        monkeypatch.setattr(f"dsdproto._scheduler.tuning.{threshold}", float("inf"))
    own, foreign = (write_scripted_model(testbed.home / name, RESPONSE) for name in ("own", "foreign"))
    async with cluster(testbed, own, foreign) as leader:
        leader.upkeep, catalogue = ControllerStub("own"), Catalogue(leader)
        await catalogue.name([str(own)])
        with pytest.raises(RequestError, match=r"no tokenizer for it.*dsdp pull PATH"):  # Its vocabulary is the same.
            await catalogue.find("foreign")
        _, output = await run_cli(capsys, leader, "status")
        assert "there are problems.\n  This machine has no tokenizer for foreign. Copy " in output
        assert await run_cli(capsys, leader, "run", "Hi", "-q", "-m", str(foreign)) == (0, "Forty two\n")

        copy = shutil.copytree(
            foreign, testbed.home / "copy" / "foreign", ignore=shutil.ignore_patterns("*.safetensors")
        )
        assert main(["pull", str(copy)]) == 0 and capsys.readouterr()
        assert (await run_cli(capsys, leader, "status"))[1].startswith("All is well: foreign and own are available.")
        assert (await Catalogue(leader).find("foreign")).vocabulary.files.path == copy
        assert await run_cli(capsys, leader, "run", "Hi", "-q", "-m", "foreign") == (0, "Forty two\n")

        def from_python():
            with dsdp.connect(leader.address, model="foreign") as connected:
                return (answer := connected.stream("Hi")).read(), answer.model

        assert await trio.to_thread.run_sync(from_python) == ("Forty two", "foreign")
        code, output = await run_cli(capsys, leader, "run", "Hi", "-m", "tm-1")
        assert code == 2 and "there is own, foreign" in output


@in_trio
async def test_no_tokenizer_is_assumed_behind_a_leader_without_a_verifier(testbed, capsys, monkeypatch):
    usual, foreign = (write_scripted_model(testbed.home / name, RESPONSE) for name in ("usual", "foreign"))
    async with cluster(testbed, None, foreign) as leader:
        monkeypatch.setattr(asked_leader, "DEFAULT_MODEL", "tm-1")
        code, output = await run_cli(capsys, leader, "run", "Hi")
        assert code == 2 and "specify the leader's model with --model" in output
        monkeypatch.setattr(asked_leader, "DEFAULT_MODEL", str(usual))
        code, output = await run_cli(capsys, leader, "run", "Hi")
        assert code == 2 and "serves foreign, whose tokenizer is not on this machine" in output
        assert main(["pull", str(foreign)]) == 0 and capsys.readouterr()
        assert await run_cli(capsys, leader, "run", "Hi", "-q") == (0, "Forty two\n")

"""Model files that change under a running node give a clear error, never wrong text."""

import pytest
from huggingface_hub import constants

from dsdpmodels.files.hub_cache import HubName, cache_folder, point_to
from reference_nodes.up._desired import REQUEST_FILE, take_refusal, write_request
from tests.nodes.upkeep import in_swarm
from tests.support.tiny_hf import write_folder


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))


@in_swarm
async def test_switch_to_a_new_revision_of_the_loaded_model_advises_a_restart(swarm):
    name = HubName("acme/tiny")
    member = await swarm.up()
    directory = member.identity.directory

    async def request(commit, seed):
        write_folder(cache_folder(name) / "snapshots" / commit, seed)
        point_to(name, commit)
        write_request(directory, str(name))
        await swarm.until(lambda: str(name) in member.serves and not (directory / REQUEST_FILE).exists(), 10)
        return take_refusal(directory)

    assert await request("first", seed=0) is None
    assert await request("same-weights", seed=0) is None
    assert "restart the node" in await request("new-weights", seed=1)

"""The stored formats that are new in 0.10.0 are read whole. That release wrote the samples."""

import shutil
from pathlib import Path

import pytest
from huggingface_hub import constants

from dsdpmodels._download import obtain_layers
from dsdpmodels._pooling import estimate_pool, load_pool_layers
from dsdpmodels.compute import Compute
from dsdpmodels.files._hub.partial_download import sparse_bytes
from dsdproto.registry import Role
from reference_nodes.control.options import read_options
from reference_nodes.control.saved_state import load_state
from reference_nodes.network.known_addresses import JOINED_FILE, local_addresses_and_interfaces
from reference_nodes.trust.identity import begin
from tests.support.hub_server import allow_only, serve_hub
from tests.support.tiny_gguf import write_gguf

SAMPLES = Path(__file__).parents[1] / "released" / "pool-0.10.0"
MODEL = "acme/tiny-GGUF"


def test_pool_settings():
    assignment = load_state(SAMPLES / "node").part
    assert (assignment.roles, assignment.model) == ((Role.VOTER, Role.STAGE), MODEL)
    assert (assignment.layers, assignment.pooled) == ("0:1", True)
    assert read_options(SAMPLES / "node") == {"pool": "always"}


def test_cluster_addresses(tmp_path):
    _, identity = begin(tmp_path, "test")
    shutil.copy(SAMPLES / "node" / JOINED_FILE, identity.directory)
    assert local_addresses_and_interfaces(identity)[0] == ("192.0.2.7:7171", "[2001:db8::7]:7171")


def test_cuts_and_partial_download(tmp_path, monkeypatch):
    """The sample has the first of three layers. That loads without a download, and the second can be added."""
    pytest.importorskip("xllamacpp")
    monkeypatch.setenv("DSDP_HOME", str(shutil.copytree(SAMPLES / "home", tmp_path / "home")))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    compute = Compute(device="cpu", threads=1, max_context=64)
    (folder,) = (tmp_path / "home" / "models").iterdir()
    missing = [sparse_bytes(folder)]
    (tmp_path / "hub" / MODEL).mkdir(parents=True)
    write_gguf(tmp_path / "hub" / MODEL / "tiny.gguf", layers=3)
    with serve_hub(tmp_path / "hub") as hub:
        allow_only(monkeypatch, hub.url)
        for layers in (range(1), range(2)):
            files = obtain_layers(MODEL, lambda _, layers=layers: layers, pooled=True)
            assert files.directory == folder and load_pool_layers(files, layers, compute).held.part == layers
            missing.append(sparse_bytes(folder))
    assert missing[0] == missing[1] > missing[2] > 0
    assert estimate_pool(files, compute, forced=True).fit.cuts == (1, 2)

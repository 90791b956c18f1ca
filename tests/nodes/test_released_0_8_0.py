"""The stored formats that are new in 0.8.0 are read whole. That release wrote the samples."""

import json
import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from dsdpmodels.files._gguf.summary import GgufSummary, read_summary
from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_target
from dsdproto.state._disk import DiskWork, Get, Item
from reference_nodes.control.draft_results import Draft, DraftResults
from reference_nodes.control.options import read_options
from reference_nodes.control.saved_state import load_state
from reference_nodes.disk_cache import files
from reference_nodes.disk_cache.settings import parse_size
from reference_nodes.disk_cache.usage import USAGE_BYTES
from reference_nodes.local.drain_files import DrainReport, read_report, requested_timeout
from tests.support.cache_tiers import EPOCH, Machine, Network
from tests.support.libraries import build, needs_toolchains

SAMPLES = Path(__file__).parents[1] / "released"
NODE = SAMPLES / "node-0.8.0"
PRINT_PEER = {
    "node": "import { join } from 'dsdp'; console.log((await join({ directory: '.' })).peers[0]);",
    "go": """package main

import (
	"example.org/dsdp/node"
	"fmt"
)

func main() {
	identity, err := node.Join(".", "", "")
	if err != nil {
		panic(err)
	}
	fmt.Println(identity.Peers[0])
}
""",
}


def test_prefix_cache(tmp_path):
    """The sample holds four blocks of a prompt, and one checkpoint with made-up content."""
    for path in shutil.copytree(SAMPLES / "prefix-cache-0.8.0", tmp_path / "home" / "prefix-cache").rglob("*.kv"):
        os.utime(path, (EPOCH + 3600, EPOCH + 3600))  # The modification time is the expiry, which git does not store.
    warm, cold = (Machine(Network(), tmp_path / at, load_target(locate("tm-1:v=64,s=7"))) for at in ("home", "empty"))
    prompt = [at * 7 % 61 for at in range(260)]
    verdict = warm.ask(prompt)
    assert (verdict.cached, verdict.digest) == (256, cold.ask(prompt).digest)
    restarted = Machine(Network(), tmp_path / "home", load_target(locate("tm-1:v=64,s=7")))
    assert restarted.ask(prompt).cached == 256  # The first use added a usage record to each block.

    form = replace(warm.verifier.config.state, checkpoint_bytes=48)
    data, _ = warm.store.run(DiskWork(model="m", form=form, operation=Get(Item(bytes(range(32)), checkpoint=True))))
    assert data == bytes(range(48))
    assert files.clear(tmp_path / "home", lambda model: model == "m") == 4 * (4124 + USAGE_BYTES) + 76


def test_drain_request_and_report():
    assert requested_timeout(NODE) == 90.5
    assert read_report(NODE, 7033) == DrainReport(requests=2, sessions=3)


def test_missing_drafter_and_disk_cache_option():
    assert load_state(NODE).found == DraftResults("smollm2-1.7b:q4", (Draft("ngram", 1.1),), missing="smollm2:q4")
    assert parse_size(read_options(NODE)["disk-cache"]) == 5 * 10**9


def test_summary_of_a_converted_file():
    assert read_summary(SAMPLES / "converted-0.8.0") == GgufSummary(compact=True)


@needs_toolchains
@pytest.mark.usual("node")
@pytest.mark.parametrize("language", PRINT_PEER)
def test_library_identity(language, tmp_path):
    """The keys belong to a discarded test cluster, whose certificates were issued to last until 2125."""
    sample = shutil.copy(SAMPLES / f"identity-{language}-0.8.0.json", tmp_path / "identity.json")
    output = subprocess.check_output(build(language, PRINT_PEER[language], tmp_path), cwd=tmp_path, text=True)
    assert output.split() == json.loads(sample.read_text("utf-8"))["peers"]

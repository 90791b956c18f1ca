"""`dsdp demo` matches target-only decoding for models that only llama.cpp or PyTorch can run."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_target
from tests.models.random_folders import write_random_model
from tests.support.processes import DSDP
from tests.support.tiny_gguf import write_gguf

TIMEOUT_S = 240.0


@pytest.fixture
def ernie(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A tiny ERNIE 4.5 with a tokenizer."""
    pytest.importorskip("xllamacpp")
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    return write_gguf(tmp_path / "tiny-ernie.gguf", family="ernie4_5", layers=2, seed=4)


@pytest.mark.slow
def test_the_demo_serves_a_file_of_another_architecture(ernie: Path) -> None:
    found = demo(ernie)
    assert found["model"] == "tiny-ernie" and "llama.cpp" in found["profile"]
    assert load_target(locate(str(ernie))).profile.text == found["profile"]


@pytest.mark.slow
def test_the_demo_serves_a_folder_of_another_architecture(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    folder = write_random_model("gemma2", tmp_path / "tiny-gemma2")
    found = demo(folder)
    assert found["model"] == "tiny-gemma2" and "torch" in found["profile"]
    assert load_target(locate(str(folder))).profile.text == found["profile"]


def demo(model: Path) -> dict[str, Any]:
    command = [*DSDP, "demo", "--model", str(model), "--drafters", "ngram"]
    command += ["--max-tokens", "48", "--repeat", "1", "--no-mdns", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, env=os.environ, check=False)
    assert done.returncode == 0, done.stderr
    found: dict[str, Any] = json.loads(done.stdout)
    assert found["identical"] is True and found["tokens"] == 48
    # The drafter takes part, but a lookup finds nothing worth proposing in the text of random weights.
    assert found["draft_bytes_per_committed_token"] > 0
    return found

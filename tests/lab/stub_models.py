"""Small substitutes for SmolVLM and the large SmolLM2 models, so that commands that use those names run in seconds."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from dsdpmodels.files.models_store import PULLABLE, home, locate
from dsdpmodels.files.safetensors_files import read_tensors, write_safetensors
from tests.support.vision_encoders import with_processor
from tests.support.vision_models import TinyVision

LAYERS = 2
COMMIT = "0" * 40
LARGE = ("HuggingFaceTB/SmolLM2-360M-Instruct", "HuggingFaceTB/SmolLM2-1.7B-Instruct")
VISION = "HuggingFaceTB/SmolVLM-500M-Instruct"


def write_family(data_dir: Path, cache: Path) -> dict[str, str]:
    """Put `smollm2` in a data directory and the substitutes in a hub cache. Return environment variables for both.

    The text models use the first layers and the vocabulary of `smollm2`, which must already be downloaded.
    """
    folder = PULLABLE["smollm2"].directory
    (data_dir / "models").mkdir(parents=True)
    (data_dir / "models" / folder).symlink_to(home() / "models" / folder)
    source = locate("smollm2").path
    assert source is not None
    for name in LARGE:
        _write_first_layers(source, _new_snapshot(cache, name))
    vision = with_processor(TinyVision("smolvlm", cache / "vision"))
    shutil.copytree(vision.path, _new_snapshot(cache, VISION))
    return {"DSDP_HOME": str(data_dir), "HF_HOME": str(cache), "HF_HUB_OFFLINE": "1"}


def _new_snapshot(cache: Path, name: str) -> Path:
    """Add a repository to a hub cache, and return the path for its files."""
    repo = cache / "hub" / f"models--{name.replace('/', '--')}"
    (repo / "refs").mkdir(parents=True)
    (repo / "refs" / "main").write_text(COMMIT)
    return repo / "snapshots" / COMMIT


def _write_first_layers(source: Path, destination: Path) -> None:
    destination.mkdir(parents=True)
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(source / name, destination / name)
    config = json.loads((source / "config.json").read_text("utf-8"))
    (destination / "config.json").write_text(json.dumps({**config, "num_hidden_layers": LAYERS}))
    dropped = tuple(f"model.layers.{layer}." for layer in range(LAYERS, config["num_hidden_layers"]))
    kept = {
        name: each for name, each in read_tensors(source / "model.safetensors").items() if not name.startswith(dropped)
    }
    write_safetensors(destination / "model.safetensors", kept)

"""Model support is determined before downloading weights, and all commands agree on it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from huggingface_hub import constants

from dsdpmodels import llamacpp, memory
from dsdpmodels._memory_check import InsufficientMemory, check_memory, estimate_from_headers
from dsdpmodels.files._hub import download as fetching
from dsdpmodels.files._hub.cache import HubName, cached_models, pick_gguf
from dsdpmodels.files.models_store import ModelError, locate
from reference_nodes.cli.main import main
from tests.support.families import FAMILIES, UNKNOWN_FAMILY, Family, write_family
from tests.support.hub_server import Hub, allow_only, serve_hub
from tests.support.tiny_gguf import HEAD, write_gguf
from tests.support.tiny_hf import write_folder

pytest.importorskip("xllamacpp")

HEADER_BYTES = 1 << 14
"""Bytes of a tiny file that stand for the first megabytes of a large one."""


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(fetching, "HEADS", (HEADER_BYTES,))
    (tmp_path / "hub" / "acme" / "m").mkdir(parents=True)
    with serve_hub(tmp_path / "hub") as server:
        allow_only(monkeypatch, server.url)
        yield server


def publish(hub: Hub, file: str = "m-Q4_K_M.gguf", **more: Any) -> Path:
    return write_gguf(hub.folder / "acme" / "m" / file, **more)


def support_report(capsys: pytest.CaptureFixture[str], name: str) -> tuple[int, dict[str, Any]]:
    capsys.readouterr()
    return main(["models", name, "--json"]), json.loads(capsys.readouterr().out)


def llama3_divisors() -> np.ndarray:
    turns = 8192 * 500000.0 ** -(np.arange(0, HEAD, 2) / HEAD) / (2 * np.pi)
    blend = np.clip((turns - 1) / 3, 0, 1)
    return (1 / (blend + (1 - blend) / 8)).astype(np.float32)


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize(
    ("more", "engine"),
    [
        ({}, "own"),
        ({"tensors": {"rope_freqs.weight": llama3_divisors()}}, "own"),
        ({"family": "ernie4_5"}, "llama.cpp"),
        ({"family": "tomorrow"}, None),
        ({"family": "ernie4_5", "tensors": {"v.patch_embd.weight": np.ones((32, 32), np.float32)}}, None),
    ],
)
def test_header_and_full_file_give_the_same_report(
    hub: Hub, capsys: pytest.CaptureFixture[str], more: dict[str, Any], engine: str | None
) -> None:
    file = publish(hub, **more)
    (code, before), (same, after) = support_report(capsys, "acme/m"), support_report(capsys, str(file))
    assert (code, same, before["engine"]) == (0 if engine else 1, code, engine)
    assert hub.sent[file.name] == HEADER_BYTES < file.stat().st_size / 10 and not before["fetched"]
    for key in ("engine", "parameters", "precision", "context", "vocabulary_digest", "bytes_per_position"):
        assert before.get(key) == after.get(key), key
    assert ".work-" not in json.dumps(before) and not list(Path(constants.HF_HUB_CACHE).iterdir())


@pytest.mark.parametrize("command", [["pull"], ["demo", "--model"], ["up", "--no-http", "--model"]])
@pytest.mark.parametrize(
    ("name", "more", "advice"),
    [
        ("acme/m", {"family": "tomorrow"}, "does not know the architecture 'tomorrow'. Get a newer build"),
        ("acme/m", {"splitter": "unheard-of"}, "Use the model's Hugging Face repository"),
        ("acme/m:q4", {"family": "ernie4_5"}, "omit :q4"),
    ],
)
def test_unsupported_model_is_not_downloaded(
    hub: Hub, capsys: pytest.CaptureFixture[str], command: list[str], name: str, more: dict[str, Any], advice: str
) -> None:
    file = publish(hub, **more)
    assert main([*command, name]) == 1
    stderr = capsys.readouterr().err
    assert advice in stderr and ".work-" not in stderr and hub.sent[file.name] == HEADER_BYTES


def test_pull_can_be_forced(hub: Hub, capsys: pytest.CaptureFixture[str]) -> None:
    file = publish(hub, family="tomorrow")
    assert main(["pull", "acme/m"]) == 1 and "Use --force to download it" in capsys.readouterr().err
    assert main(["pull", "acme/m", "--force"]) == 0 and "note: " in capsys.readouterr().err
    assert main(["pull", "acme/m"]) == 0 and hub.sent[file.name] == HEADER_BYTES + file.stat().st_size


def test_local_model_is_checked_offline(hub: Hub, capsys: pytest.CaptureFixture[str]) -> None:
    publish(hub, splitter="unheard-of")
    main(["pull", "acme/m", "--force"])
    hub.requests.clear()
    capsys.readouterr()
    assert main(["models", "acme/m"]) == 1 and "'unheard-of'" in capsys.readouterr().err and not hub.requests


def test_an_engine_that_is_missing_stops_no_pull(
    hub: Hub, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    publish(hub, family="ernie4_5")
    monkeypatch.setattr("dsdpmodels._engine_selection.find_spec", lambda name: None)
    code, found = support_report(capsys, "acme/m")
    assert code == 1 and "[gguf]'" in found["why"]
    assert main(["pull", "acme/m"]) == 0 and "[gguf]'" in capsys.readouterr().err


@pytest.mark.slow
def test_folder_is_checked_by_its_config(hub: Hub, capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("transformers")
    write_folder(hub.folder / "acme" / "m", architectures=["TomorrowForCausalLM"], model_type="tomorrow")
    assert main(["pull", "acme/m"]) == main(["demo", "--model", "acme/m"]) == 1 and set(hub.sent) == {"config.json"}
    code, found = support_report(capsys, "acme/m")
    assert code == 1 and "'tomorrow'" in found["why"] and "model.safetensors" not in hub.sent


def test_auxiliary_files_are_not_mistaken_for_the_model(hub: Hub, capsys: pytest.CaptureFixture[str]) -> None:
    auxiliary = ["mmproj-F16.gguf", "m-MMPROJ-F16.gguf", "mtp-m-F16.gguf", "MTP/m-F16.gguf", "dflash-m-F16.gguf"]
    for model in ("m-F16.gguf", "m-MTP-F16.gguf", "m-DFlash-F16.gguf"):
        assert {pick_gguf(HubName("a/b", wanted), [*auxiliary, model]) for wanted in ("", "F16")} == {model}
    file = publish(hub, "m-F16.gguf")
    cached = Path(constants.HF_HUB_CACHE) / "models--acme--m"
    for place, text in (("refs/main", "c"), ("snapshots/c/mmproj-F16.gguf", "another program has fetched this")):
        (cached / place).parent.mkdir(parents=True)
        (cached / place).write_text(text)
    with pytest.raises(ModelError, match="run `dsdp pull acme/m:F16`"):
        locate("acme/m:F16")
    assert support_report(capsys, "acme/m:F16")[0] == 0 and not cached_models(HubName("acme/m"))
    (file.parent / "a-mmproj.gguf").touch()
    with pytest.raises(ModelError, match=re.escape(f"with 1 .gguf file(s): choose one, such as {file}")):
        locate(str(file.parent))


def test_memory_check_counts_recurrent_state(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    model = estimate_from_headers(locate(str(publish(hub, family="ernie4_5"))), "m")
    for name in ("free_bytes", "reachable_bytes"):
        monkeypatch.setattr(memory, name, lambda: 500_000)
    check_memory([model])
    monkeypatch.setattr(llamacpp, "state_bytes", lambda keys: (64, 2_000_000))
    with pytest.raises(InsufficientMemory, match="needs 2 MB of memory"):
        check_memory([model])


@pytest.mark.parametrize(
    ("family", "template", "calls", "reasoning"),
    [
        (FAMILIES["Gemma 4"], None, "parsed, in the Gemma 4 format", "parsed"),
        (UNKNOWN_FAMILY, None, "unknown format", "none"),
        (
            UNKNOWN_FAMILY,
            "{% for m in messages %}{{ m.content }}{% endfor %}",
            "only if a request requires one",
            "none",
        ),
    ],
)
def test_tool_call_support_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], family: Family, template: str | None, calls: str, reasoning: str
) -> None:
    assert main(["models", write_family(tmp_path / "m", family, template)]) == 0
    assert re.search(f"tool calls +{calls}.*\n +reasoning +{reasoning}", capsys.readouterr().out)

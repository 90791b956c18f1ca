"""Engine plugins, using the example package from docs/reference/engine-plugins.md."""

from __future__ import annotations

import json
import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from dsdpmodels.files.hf_files import from_bf16, read_weights
from dsdpmodels.files.tokens import Text
from reference_nodes.cli.main import main
from tests.support.manual import section
from tests.support.processes import DSDP, spawn
from tests.support.tiny_hf import write_folder

DOCS_SECTION = section("reference/engine-plugins.md", "Add an engine")
TIMEOUT_S = 120.0


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Lay out the example as pip would, plus two broken engines, for this process and its children."""
    blocks = dict(re.findall(r"^```(\w+)\n(.*?)^```", DOCS_SECTION, re.MULTILINE | re.DOTALL))
    ((group, entries),) = tomllib.loads(blocks["toml"])["project"]["entry-points"].items()
    entries |= {"gone": "no_such_module", "half": "bigram_engine:Bigram", "own": "no_such_module"}
    folder = tmp_path / "site"
    (dist_info := folder / "bigram-1.dist-info").mkdir(parents=True)
    (dist_info / "METADATA").write_text("Metadata-Version: 2.1\nName: bigram\nVersion: 1\n")
    (dist_info / "entry_points.txt").write_text("\n".join([f"[{group}]", *map(" = ".join, entries.items())]))
    (folder / "bigram_engine.py").write_text(blocks["python"])
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep if "PYTHONPATH" in os.environ else None)
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    return folder


@pytest.mark.slow
def test_the_example_serves_and_drafts(site: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = write_folder(site / "tiny", eos_token_id=None)
    assert main(["init"]) == 0
    argv = ["serve", "--roles", "leader,verifier,drafter", "--model", str(model), "--draft-model", str(model)]
    argv += ["--engine", "bigram", "--host", "127.0.0.1", "--no-mdns", "--json", "--until-eof"]
    command = [*DSDP, *argv]
    with spawn(command, stdin=subprocess.PIPE) as node:
        assert node.stdin is not None and node.stdout is not None
        ready = json.loads(node.stdout.readline())
        capsys.readouterr()
        code = main(["run", "hello", "--raw", "-n", "20", "--peer", f"{ready['host']}:{ready['port']}", "--json"])
        node.stdin.close()
        assert (node.wait(TIMEOUT_S), code, ready["max_context"]) == (0, 0, 32768)
    found, text = json.loads(capsys.readouterr().out), Text(model)
    table = from_bf16(read_weights(model)["model.embed_tokens.weight"])
    before = [text.encode("hello")[-1], *found["token_ids"][:-1]]
    assert found["token_ids"] == [int((table @ table[token - 1]).argmax()) for token in before]
    assert len(set(before)) > 5 and "kernels=bigram 1" in found["profile"]


def test_models_command_reports_working_and_broken_plugins(site: Path, capsys: pytest.CaptureFixture[str]) -> None:
    llama = write_folder(site / "tiny")
    other = write_folder(site / "ernie", architectures=["Ernie4_5ForCausalLM"], model_type="ernie4_5")
    for model, engine, code, message in (
        (llama, "bigram", 0, "bigram: you chose it"),
        (other, "bigram", 1, "none: ernie: bigram reads Llama-type models only"),
        (llama, "gone", 1, "the engine gone (no_such_module) failed to load: ModuleNotFoundError"),
        (llama, "half", 1, "lacks a function of dsdpmodels.engines.Engine"),
        (llama, "own", 0, "built-in: you chose it"),
        (llama, "trigram", 2, "there are: auto, own, llama.cpp, torch, bigram, gone, half"),
    ):
        assert main(["models", str(model), "--engine", engine]) == code
        assert message in "".join(capsys.readouterr())

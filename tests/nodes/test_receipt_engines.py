"""`dsdp check` loads the model in the receipt's engine, which need not be the model's default."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import trio

from dsdpmodels.compute import OWN_BUILD, Compute
from dsdproto.registry import Role
from dsdpsystem._install import install_command
from reference_nodes.cli.main import main
from reference_nodes.node import open_node
from reference_nodes.receipts import Receipt
from reference_nodes.receipts.compute import compute_for
from tests.models.random_folders import write_random_model
from tests.support.live_nodes import LiveCluster
from tests.support.tiny_gguf import write_gguf

pytest.importorskip("transformers")
pytest.importorskip("xllamacpp")

EXTRAS = {"torch": "torch", "llama.cpp": "gguf"}
NUM_TOKENS = 8


def write_receipt(folder: Path, family: str, engine: str) -> Path:
    """Serve a tiny model in ``engine``, and return the file with the receipt of one response."""
    # The receipt has only the served name, which must be unique in the model store.
    name = f"receipt-{folder.name}"
    if engine == "torch":
        model = write_random_model(family, folder / name)
    else:
        model = write_gguf(folder / f"{name}.gguf", family=family, layers=4, seed=4)
    testbed = LiveCluster.create(folder)
    file = folder / "receipt.json"

    async def generate() -> None:
        config = testbed.config(Role.LEADER, Role.VERIFIER, target=str(model), compute=Compute(engine=engine))
        async with open_node(config) as node:
            command = ["run", "hello", "--raw", "-m", str(model), "-n", str(NUM_TOKENS), "--receipt", str(file)]
            command += ["--peer", str(node.address), "--home", str(folder), "--name", testbed.identity().name]
            assert await trio.to_thread.run_sync(main, command) == 0

    trio.run(generate)
    assert f"kernels={engine} " in json.loads(file.read_text("utf-8"))["profile_text"]
    return file


def check(file: Path, capsys: pytest.CaptureFixture[str], *options: str) -> tuple[int, dict]:
    capsys.readouterr()
    code = main(["check", str(file), "--home", str(file.parent), "--json", *options])
    return code, json.loads(capsys.readouterr().out)


@pytest.fixture(scope="module", params=EXTRAS)
def engine(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def llama_receipt(engine: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_receipt(tmp_path_factory.mktemp(EXTRAS[engine]), "llama", engine)


def test_receipt_selects_its_engine(llama_receipt: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, report = check(llama_receipt, capsys)
    assert (code, report.get("same"), report.get("tokens")) == (0, True, NUM_TOKENS), report


@pytest.mark.usual("smollm3-llama.cpp")
@pytest.mark.parametrize(("family", "former"), [("phi3", "torch"), ("smollm3", "llama.cpp")])
def test_receipt_from_the_default_engine_of_0_6_0(
    family: str, former: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code, report = check(write_receipt(tmp_path, family, former), capsys)
    assert (code, report.get("same"), report.get("tokens")) == (0, True, NUM_TOKENS), report


@pytest.mark.usual("llama.cpp")
def test_engine_option_overrides_the_receipt(llama_receipt: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, report = check(llama_receipt, capsys, "--engine", "own")
    assert (code, report["error"]["code"]) == (1, "cannot-check")
    assert "another numeric profile" in str(report["error"])


def test_missing_engine_names_its_extra(
    engine: str, llama_receipt: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(OWN_BUILD, raising=False)
    monkeypatch.setattr("dsdpmodels._engine_selection.find_spec", lambda name: None)
    code, report = check(llama_receipt, capsys)
    assert (code, report["error"]["code"]) == (1, "cannot-check")
    assert install_command(EXTRAS[engine]) in str(report["error"])


def test_q4_model_keeps_the_automatic_engine(llama_receipt: Path) -> None:
    receipt = Receipt.parse(json.loads(llama_receipt.read_text("utf-8")))
    assert compute_for(receipt, "model:q4", Compute()) == Compute(packing=1)

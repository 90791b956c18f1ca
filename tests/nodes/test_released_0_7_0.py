"""The stored formats that are new in 0.7.0 are read whole. That release wrote the samples."""

import json
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import llvmlite.binding
import pytest

from dsdpmodels.files._modelfile import Modelfile, read_modelfile
from dsdpmodels.own import _kernel_cache
from dsdproto._images import make_image, rows_of
from dsdproto.registry import CommitProfile
from dsdproto.roles.voter import Voter, VoterConfig
from reference_nodes.cli.main import main
from reference_nodes.receipts import Receipt
from reference_nodes.votes import open_votes

SAMPLES = Path(__file__).parents[1] / "released"
RECEIPT = SAMPLES / "receipt-image-0.7.0.json"
KERNELS = json.loads((SAMPLES / "kernels-0.7.0.json").read_text("utf-8"))
EMBEDDINGS = bytes(range(48))
VOTER_ID = bytes.fromhex("fb5db09b966c46368e0af50cb59e9ed9d39de4e8a274e5df303b64fde76c6e92")


def test_receipt_with_an_image(tmp_path):
    document = json.loads(RECEIPT.read_text("utf-8"))
    receipt = Receipt.parse(document)
    assert receipt.contract.images == (make_image(position=2, height=2, width=3, data=EMBEDDINGS),)
    assert rows_of(receipt.contract) == EMBEDDINGS
    assert receipt.document() == document
    assert main(["check", str(RECEIPT), "--home", str(tmp_path)]) == 0


def test_votes_with_an_image(tmp_path):
    """The journal holds one quorum session, with the same request as the receipt."""
    receipt = Receipt.parse(json.loads(RECEIPT.read_text("utf-8")))
    folder = shutil.copytree(SAMPLES / "votes-0.7.0", tmp_path / "node")
    for _ in range(2):  # The first load compacts the journal, which must keep the image.
        voter = Voter(VoterConfig(), VOTER_ID)
        with closing(open_votes(folder, VOTER_ID)) as journal:
            voter.restore(journal.load())
        [ledger] = [seat.ledger for seat in voter.seats.values()]
        assert ledger.session.hex() == "7ca9831f4c432bf8e2a2bdf7efbc0588"
        assert ledger.group == (VOTER_ID,)
        assert ledger.contract == replace(receipt.contract, commit_profile=CommitProfile.QUORUM)
        assert rows_of(ledger.contract) == EMBEDDINGS
        assert ledger.model == receipt.model
        assert ledger.profile == receipt.profile
        assert ledger.profile_text == receipt.profile_text
        assert tuple(ledger.chain.tokens) == receipt.contract.prompt + receipt.tokens
        assert ledger.committed == ledger.chain.position
        assert ledger.finished


def test_modelfile_from_a_peer(tmp_path, monkeypatch):
    """The sample is what the receiving node stored, without the tokenizer and config.json."""
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / "missing"))
    files = json.loads((SAMPLES / "modelfile-0.7.0.json").read_text("utf-8"))
    for name, text in files.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())
    assert read_modelfile("ollama:local/test/brief") == Modelfile(
        system="Be brief. Grüße!",
        messages=({"role": "user", "content": "hi"}, {"role": "assistant", "content": "Hello."}),
        parameters={
            "temperature": 0.3,
            "top_k": 7,
            "top_p": 0.6,
            "min_p": 0.1,
            "repeat_penalty": 1.3,
            "repeat_last_n": 9,
            "frequency_penalty": 0.2,
            "presence_penalty": 0.4,
            "seed": 5,
            "stop": ["END"],
            "num_predict": 3,
        },
        has_template=True,
    )


@pytest.mark.parametrize("file", KERNELS["files"], ids=["no-options", "cpu-options"])
def test_cached_kernel(file, tmp_path, monkeypatch):
    """Both files hold the same WebAssembly object, so that they depend on no CPU. It is never run."""
    monkeypatch.setenv("DSDP_CACHE", str(tmp_path))
    # A new compiler or new optimization settings are meant to change the key, so use those of the release.
    monkeypatch.setattr(_kernel_cache, "VERSION", 1)
    monkeypatch.setattr(llvmlite, "__version__", KERNELS["llvmlite"])
    monkeypatch.setattr(llvmlite.binding, "llvm_version_info", tuple(KERNELS["llvm"]))
    path = tmp_path / file["path"]
    path.parent.mkdir(mode=0o700)
    path.write_bytes(bytes.fromhex(file["content"]))
    path.chmod(0o600)
    key = _kernel_cache.cache_key(KERNELS["source"], *file["options"])
    assert key == path.stem
    assert _kernel_cache.load(key) == bytes.fromhex(KERNELS["code"])

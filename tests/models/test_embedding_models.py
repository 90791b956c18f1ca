"""Embedding models in the store, and the modules of sentence-transformers folders."""

import numpy as np
import pytest
from huggingface_hub import constants

from dsdpmodels import shelf
from dsdpmodels.base import UnsupportedModel
from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.embedding import find_model, stored_models
from dsdpmodels.embedding._base import encode
from dsdpmodels.embedding._worker import load_encoder
from dsdpmodels.files._embedding import EmbeddingOnly
from dsdpmodels.files.models_store import locate
from reference_nodes.cli.main import main
from tests.support.embedding_models import CONTEXT, write_bert_gguf, write_modules
from tests.support.hub_server import allow_only, serving
from tests.support.tiny_hf import write_folder


@pytest.mark.parametrize("name", ["acme/tiny", "acme/tiny:bert.gguf"])
def test_pull_list_and_remove(name, tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    folder = write_modules(write_folder(tmp_path / "hub/acme/tiny"), {})
    (folder / "config.json").write_text('{"architectures": ["BertModel"], "model_type": "bert"}')
    write_bert_gguf(folder / "bert.gguf")
    with serving(tmp_path / "hub") as hub:
        allow_only(monkeypatch, hub.url)
        assert main(["pull", name]) == 0
    model = find_model("acme/tiny", stored_models())
    assert model.name == name
    assert model.path.is_file() or (model.path / "1_Pooling/config.json").is_file()
    with pytest.raises(EmbeddingOnly):
        locate(name)
    shelf.remove(name)
    assert not shelf.stored() and not model.is_current()


@pytest.mark.parametrize(
    ("pooling", "reduce"),
    [
        ({"pooling_mode_mean_tokens": True}, lambda rows: rows.mean(0)),
        ({"pooling_mode": "lasttoken"}, lambda rows: rows[-1]),
        ({"pooling_mode": ["max", "cls"]}, lambda rows: [*rows.max(0), *rows[0]]),
    ],
)
def test_pooling_ignores_padding(pooling, reduce, tmp_path):
    torch = pytest.importorskip("torch")
    from transformers import AutoModel

    folder = write_modules(write_folder(tmp_path / "model"), pooling)
    encoder = load_encoder(folder, ONE_THREAD)
    reference = AutoModel.from_pretrained(folder, dtype=torch.float32)
    texts = ["a b", "a long text " * CONTEXT, "c d e"]
    result = encode(encoder, texts, truncate=True)
    assert result.normalize is False
    for text, vector in zip(texts, result.vectors, strict=True):
        tokens = encoder.tokenize(text, truncate=False)[:CONTEXT]
        rows = reference(torch.tensor([tokens])).last_hidden_state[0].detach().numpy()
        np.testing.assert_allclose(vector, reduce(rows), atol=1e-4)


def test_unknown_module_is_rejected(tmp_path):
    pytest.importorskip("torch")
    with pytest.raises(UnsupportedModel, match="LSTM"):
        load_encoder(write_modules(tmp_path, {}, "LSTM"), ONE_THREAD)

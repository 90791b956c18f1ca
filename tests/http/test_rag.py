"""A real embedding model, compared with sentence-transformers and used for retrieval by LangChain and LlamaIndex."""

import os
import random
import subprocess
import time

import numpy as np
import psutil
import pytest
from huggingface_hub import constants

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.embedding import stored_models
from dsdpmodels.embedding._base import encode
from dsdpmodels.embedding._config import ACTIVATIONS, POOLING_FLAGS
from dsdpmodels.embedding._limits import limits_of
from dsdpmodels.embedding._worker import load_encoder
from dsdpmodels.files._digest_cache import note, read_record
from tests.support.embedding_models import varied_texts
from tests.support.http_node import http_server
from tests.support.processes import DSDP

pytestmark = [pytest.mark.programs, pytest.mark.model]

CHAT_MODEL = "smollm2"
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
DOCUMENTS = ["The bakery opens at seven.", "The name of Ann's dog is Biscuit.", "Trains to Oslo leave every hour."]
QUESTION = "What is the name of Ann's dog?"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    cache = str(tmp_path_factory.mktemp("hub"))
    online = os.environ | {"HF_HUB_OFFLINE": "0", "HF_HUB_CACHE": cache}
    subprocess.run([*DSDP, "pull", MODEL], env=online, check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(constants, "HF_HUB_CACHE", cache)
        yield next(str(model.path) for model in stored_models() if model.name == MODEL)


@pytest.fixture(scope="module")
def address(folder, tmp_path_factory):
    with http_server(tmp_path_factory.mktemp("rag"), CHAT_MODEL) as server:
        yield server.address


def test_vectors_match_sentence_transformers(address, folder):
    """With ``-s``, this also prints the speed, memory and similarity."""
    import ollama
    from sentence_transformers import SentenceTransformer

    client = ollama.Client(address)
    reference = SentenceTransformer(folder, device="cpu")
    engines = {"dsdp": lambda texts: client.embed(MODEL, texts).embeddings, "reference": reference.encode}
    texts = varied_texts()
    vectors = []
    for name, embed in engines.items():
        embed(texts[:40])
        start = time.perf_counter()
        vectors.append(np.array(embed(texts)))
        print(f"{name}: {len(texts) / (time.perf_counter() - start):.0f} texts/s")
    similarity = (vectors[0] * vectors[1]).sum(axis=1)
    memory = max(child.memory_info().rss for child in psutil.Process().children())
    print(f"lowest cosine similarity: {similarity.min():.7f}; worker: {memory / 1e6:.0f} MB")
    np.testing.assert_allclose(similarity, 1, atol=1e-3)


@pytest.mark.parametrize("mode", ["cls", "max", "mean_sqrt_len_tokens", "weightedmean", "lasttoken"])
def test_modules_match_sentence_transformers(mode, folder, tmp_path):
    from sentence_transformers import SentenceTransformer, models

    modules = [models.Transformer(folder, max_seq_length=24), models.Pooling(384, mode), models.Dense(384, 16)]
    reference = SentenceTransformer(modules=modules, prompts={"query": "Find: "}, default_prompt_name="query")
    reference.save(str(tmp_path), create_model_card=False)
    texts = varied_texts(10)
    vectors = encode(load_encoder(tmp_path, ONE_THREAD), texts, truncate=True).vectors
    np.testing.assert_allclose(vectors, reference.encode(texts), atol=1e-4)


@pytest.mark.parametrize("seed", range(60))
def test_random_folder_matches_sentence_transformers_or_is_refused(seed, folder, tmp_path):
    import torch
    from sentence_transformers import SentenceTransformer, models
    from transformers import AutoConfig, AutoModel, AutoTokenizer

    rng = random.Random(seed)
    torch.manual_seed(seed)
    unsupported = rng.choice([None] * 12 + ["template", "processing", "prompt", "residual", "module", "tokens"])
    base = str(tmp_path / "base")
    side = rng.choice(["left", "right"])
    tokenizer = AutoTokenizer.from_pretrained(folder, do_lower_case=False, truncation_side=side)
    tokenizer.chat_template = "Text: {{ messages[-1].content }}" if unsupported == "template" else None
    tokenizer.save_pretrained(base)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "vocab_size": len(tokenizer)}
    family = rng.choice(["bert", "distilbert", "mpnet", "xlm-roberta", "qwen3"])
    config = AutoConfig.for_model(family, num_attention_heads=2, num_key_value_heads=2, initializer_range=0.3, **sizes)
    AutoModel.from_config(config).save_pretrained(base)

    processing = {"text": {"add_special_tokens": False}} if unsupported == "processing" else None
    modes = rng.sample(list(POOLING_FLAGS), rng.randint(1, 3))
    width = 16 * len(modes)
    modules = [
        models.Transformer(
            base, max_seq_length=rng.randint(8, 200), do_lower_case=rng.random() < 0.5, processing_kwargs=processing
        ),
        models.Pooling(16, modes, include_prompt=unsupported != "prompt"),
    ]
    for _ in range(rng.randint(unsupported == "residual", 2)):
        activation = getattr(torch.nn, rng.choice(ACTIVATIONS))()
        modules.append(models.Dense(width, 12, rng.random() < 0.5, activation, use_residual=unsupported == "residual"))
        width = 12
    if unsupported == "module":
        modules.append(models.LayerNorm(width))
    if unsupported == "tokens" or rng.random() < 0.5:
        modules.append(models.Normalize("token_embeddings" if unsupported == "tokens" else "sentence_embedding"))
    SentenceTransformer(
        modules=modules,
        prompts={"query": "Find: "},
        default_prompt_name="query" if unsupported == "prompt" else rng.choice([None, "query"]),
        truncate_dim=rng.choice([None, 8, 100]),
    ).save(str(tmp_path), create_model_card=False)
    if rng.random() < 0.5:  # The settings of older versions.
        path = tmp_path / "sentence_bert_config.json"
        note(path, read_record(path) | {"do_lower_case": True, "max_seq_length": rng.randint(8, 200)})
        path.rename(tmp_path / f"sentence_{rng.choice(['bert', 'roberta'])}_config.json")

    if unsupported:
        with pytest.raises(UnsupportedModel):
            limits_of(tmp_path)
        return
    texts = varied_texts(12)
    texts.append(texts[-1] * 60)  # This is cut before it is tokenized.
    reference = SentenceTransformer(str(tmp_path), device="cpu")
    vectors = encode(load_encoder(tmp_path, ONE_THREAD), texts, truncate=True).vectors
    np.testing.assert_allclose(vectors, reference.encode(texts), atol=1e-4)
    assert limits_of(tmp_path)[:2] == (vectors.shape[1], reference.max_seq_length)


@pytest.mark.parametrize("api", ["ollama", "openai"])
def test_langchain(api, address):
    from langchain_core.vectorstores import InMemoryVectorStore
    from langchain_ollama import ChatOllama, OllamaEmbeddings
    from langchain_openai import OpenAIEmbeddings
    from langchain_text_splitters import RecursiveCharacterTextSplitter

    if api == "ollama":
        embeddings = OllamaEmbeddings(model=MODEL, base_url=address)
    else:
        embeddings = OpenAIEmbeddings(model=MODEL, base_url=address, api_key="none", check_embedding_ctx_length=False)
    store = InMemoryVectorStore(embeddings)
    store.add_documents(RecursiveCharacterTextSplitter().create_documents(DOCUMENTS))
    context = store.as_retriever().invoke(QUESTION)[0].page_content
    assert context == DOCUMENTS[1]
    chat = ChatOllama(model=CHAT_MODEL, base_url=address, temperature=0, num_predict=40)
    assert "Biscuit" in chat.invoke(f"{context}\n\n{QUESTION}").content


def test_llama_index(address):
    from llama_index.core import Document, VectorStoreIndex
    from llama_index.embeddings.ollama import OllamaEmbedding
    from llama_index.llms.ollama import Ollama

    embeddings = OllamaEmbedding(MODEL, base_url=address)
    index = VectorStoreIndex.from_documents([Document(text=text) for text in DOCUMENTS], embed_model=embeddings)
    chat = Ollama(CHAT_MODEL, base_url=address, temperature=0, request_timeout=360)
    response = index.as_query_engine(llm=chat).query(QUESTION)
    assert response.source_nodes[0].text == DOCUMENTS[1]
    assert "Biscuit" in str(response)

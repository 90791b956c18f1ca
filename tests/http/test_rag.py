"""A real embedding model, compared with sentence-transformers and used for retrieval by LangChain and LlamaIndex."""

import os
import subprocess
import sys
import time

import numpy as np
import psutil
import pytest
from huggingface_hub import constants

from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.embedding import stored_models
from dsdpmodels.embedding._base import encode
from dsdpmodels.embedding._worker import load_encoder
from tests.support.embedding_models import varied_texts
from tests.support.http_side import living

pytestmark = [pytest.mark.programs, pytest.mark.model]

CHAT_MODEL = "smollm2"
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
DOCUMENTS = ["The bakery opens at seven.", "The name of Ann's dog is Biscuit.", "Trains to Oslo leave every hour."]
QUESTION = "What is the name of Ann's dog?"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    cache = str(tmp_path_factory.mktemp("hub"))
    online = os.environ | {"HF_HUB_OFFLINE": "0", "HF_HUB_CACHE": cache}
    subprocess.run([sys.executable, "-m", "reference_nodes.cli.main", "pull", MODEL], env=online, check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(constants, "HF_HUB_CACHE", cache)
        yield next(str(model.path) for model in stored_models() if model.name == MODEL)


@pytest.fixture(scope="module")
def address(folder, tmp_path_factory):
    with living(tmp_path_factory.mktemp("rag"), CHAT_MODEL) as side:
        yield side.address


def test_vectors_match_sentence_transformers(address, folder):
    """With ``-s``, this also prints the figures of docs/benchmarks.md."""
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

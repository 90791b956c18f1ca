"""Default sampling settings for interactive chats."""

import json
import re
from dataclasses import asdict, replace
from importlib import resources

import httpx
import pytest

from dsdpmodels.files.models_store import locate
from reference_nodes.text.prompt.chat_sampling import FALLBACK, ChatSampling, chat_sampling
from tests.support.http_node import http_server
from tests.support.tiny_gguf import write_gguf

PAGE = (resources.files("reference_nodes.http.webui") / "page/index.html").read_text("utf-8")


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"temperature": 0.6, "top_k": 20, "top_p": 0.95}, ChatSampling(0.6, 20, 0.95)),
        ({"top_k": 64}, ChatSampling(1.0, 64)),
        ({"repetition_penalty": 1.05}, replace(FALLBACK, repeat_penalty=1.05)),
        ({"temperature": float("nan"), "top_k": True, "top_p": 0, "min_p": "0", "repetition_penalty": 9}, FALLBACK),
        ([], FALLBACK),
    ],
)
def test_generation_config(config, expected, tmp_path):
    (tmp_path / "generation_config.json").write_text(json.dumps(config))
    assert chat_sampling(tmp_path) == expected


def test_gguf_metadata(tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    path = write_gguf(tmp_path / "m.gguf", fields={"general.sampling.temp": 0.6, "general.sampling.top_k": 20})
    assert chat_sampling(locate(str(path)).path) == ChatSampling(0.6, 20)


def test_web_ui_starts_with_the_fallback():
    fields = re.findall(r'<input id="(\w+)" type="number"[^>]* value="([^"]+)"', PAGE)
    assert ChatSampling(**{name: json.loads(value) for name, value in fields}) == FALLBACK


@pytest.mark.slow
@pytest.mark.model
def test_sample_prompts_finish(tmp_path):
    prompts = re.findall(r'class="sample">([^<]+)', PAGE)
    assert prompts
    with http_server(tmp_path, "smollm2") as server, httpx.Client(timeout=None, trust_env=False) as client:
        for prompt in prompts:
            body = {"messages": [{"role": "user", "content": prompt}], "seed": 1, "max_tokens": 1000}
            response = client.post(f"{server.api}/chat/completions", json=body | asdict(FALLBACK))
            assert response.json()["choices"][0]["finish_reason"] == "stop", prompt

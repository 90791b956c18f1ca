"""An Ollama model keeps its Modelfile's system prompt, messages and parameters."""

import json
from dataclasses import replace
from functools import partial
from hashlib import sha256

import httpx
import pytest

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.files import _peers
from dsdpmodels.files._chat_formats import template_of
from dsdpmodels.files._modelfile import read_modelfile, shared_modelfile
from dsdpmodels.files.models_store import locate, quiet
from dsdpmodels.files.ollama_models import MEDIA_TYPE
from reference_nodes.http.completion.request import read_chat
from reference_nodes.request_error import RequestError
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.build import prompt_of
from reference_nodes.text.prompt.model_defaults import given_in, with_model_defaults
from reference_nodes.text.prompt.node_defaults import NodeDefaults
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.vocabulary import Vocabulary
from tests.models.popular_gguf import LAYOUTS, contents_of
from tests.nodes.network.weight_cluster import run as run
from tests.support.http_node import http_server
from tests.support.tiny_gguf import write_contents, write_gguf

USER = {"role": "user", "content": "hi"}
TEMPLATE = "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}"
PARAMETERS = {
    "temperature": 0.3, "top_k": 7, "top_p": 0.6, "min_p": 0.1, "repeat_penalty": 1.3, "repeat_last_n": 9,
    "frequency_penalty": 0.2, "presence_penalty": 0.4, "seed": 5, "stop": ["END"],
}  # fmt: skip


@pytest.fixture
def create(tmp_path, monkeypatch):
    """Create Ollama models that share their weights."""
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    weights = write_gguf(tmp_path / "base.gguf", fields={"tokenizer.chat_template": TEMPLATE}).read_bytes()
    (tmp_path / "blobs").mkdir()

    def create(name, **settings):
        layers = []
        for kind, value in {"model": weights, **settings}.items():
            data = value if isinstance(value, bytes) else json.dumps(value).encode()
            digest = sha256(data).hexdigest()
            (tmp_path / "blobs" / f"sha256-{digest}").write_bytes(data)
            layers.append({"mediaType": MEDIA_TYPE + kind, "digest": f"sha256:{digest}"})
        folder = tmp_path / "manifests/local/test" / name
        folder.mkdir(parents=True)
        config = layers.pop() if "config" in settings else None
        (folder / "latest").write_text(json.dumps({"layers": layers, "config": config}))
        return f"ollama:local/test/{name}"

    return create


def test_a_chat_is_refused_if_only_a_go_template_has_its_turn_markers(create, tmp_path):
    def prompt(name):
        target = Target(name, Vocabulary(name), 512, True)
        return target.vocabulary.decode(prompt_of(target, read_chat({"messages": [USER]})))

    bare = write_gguf(tmp_path / "bare.gguf", fields={"tokenizer.chat_template": None}).read_bytes()
    markers = b"[INST] {{ .Prompt }} [/INST]"
    assert prompt(create("both", template=markers)) == "[user]hi"
    assert prompt(create("completion", model=bare, template=b"{{ .Prompt }}")) == "hi"
    with pytest.raises(RequestError, match="Go TEMPLATE"):
        prompt(create("chat", model=bare, template=markers))
    assert prompt(create("jinja", config={"renderer": "qwen3-coder"})) == "[user]hi"
    assert prompt(create("base", model=bare, config={"model_format": "gguf"})) == "hi"
    assert prompt(create("future", config={"renderer": "qwen9"})) == "[user]hi"


def family_file(path, layout="qwen3.8-27b", marker="<|im_start|>"):
    """Return a file from Ollama's converter, which gets the chat format of its architecture by default."""
    keys, tensors = contents_of(LAYOUTS[layout])
    keys["tokenizer.ggml.tokens"][3] = marker
    keys["tokenizer.ggml.token_type"][3] = 3
    return write_contents(path / f"{layout}.gguf", keys | {"general.name": None}, tensors).read_bytes()


def test_renderer_selects_the_format_of_models_that_share_a_file(create, tmp_path):
    weights = family_file(tmp_path)
    for renderer, expected in (("qwen3.8", "qwen3.8"), ("qwen3-coder", "qwen3-coder"), ("", "qwen3.5")):
        name = create(expected, model=weights, config={"renderer": renderer})
        assert Vocabulary(name).template_source == template_of(expected)
    unknown = Vocabulary(create("future", model=weights, config={"renderer": "qwen9"}))
    assert not unknown.takes_tools and unknown.encode(Prompt("hi", raw=True))
    with pytest.raises(UnsupportedModel, match=r"RENDERER 'qwen9'.*Hugging Face.*qwen3\.8"):
        unknown.encode(Prompt("hi"))


@pytest.mark.parametrize(("layout", "expected"), [("gemma-4-e4b", "gemma4-small"), ("gemma-4-31b", "gemma4-large")])
def test_gemma4_renderer_follows_the_models_size(layout, expected, create, tmp_path):
    name = create("gemma", model=family_file(tmp_path, layout, "<|turn>"), config={"renderer": "gemma4"})
    assert Vocabulary(name).template_source == template_of(expected)


def test_system_prompt_and_messages_belong_to_the_name(create):
    def prompt(name, *messages):
        target = Target(name, Vocabulary(name), 512, True)
        return target.vocabulary.decode(prompt_of(target, read_chat({"messages": [*messages, USER]})))

    pirate = create("pirate", system=b"Arr.", messages=[USER, {"role": "assistant", "content": "Ahoy"}])
    rest = "[user]hi[assistant]Ahoy[user]hi"
    assert prompt(pirate) == prompt(pirate.replace("pirate", "Pirate:latest")) == "[system]Arr." + rest
    assert prompt(pirate, {"role": "system", "content": "Mine."}) == "[system]Mine." + rest
    assert prompt(create("base")) == "[user]hi"


@pytest.mark.parametrize(
    "own",
    [{}, {"temperature": 1, "top_k": 0, "min_p": 0}, {"repeat_penalty": 1}, {"repeat_penalty": 2}, {"max_tokens": 8},
     {"repeat_last_n": 0}, {"repeat_last_n": 20}, {"repeat_last_n": -1}, {"seed": -1, "stop": []}],
)  # fmt: skip
def test_parameters_equal_those_of_an_explicit_request(own, create):
    vocabulary = Vocabulary(create("tuned", params=PARAMETERS | {"num_predict": 3}))
    body = {"messages": [USER], **own}
    request = with_model_defaults(replace(read_chat(body), given=given_in(body)), vocabulary)
    assert replace(request, given=None) == read_chat(PARAMETERS | {"max_tokens": 3} | body)


def test_modelfile_ranks_between_the_node_and_the_recommendation(create):
    request = replace(read_chat({"messages": [USER]}), given={})
    for name, seed, top_p in (("random", -1, 0.5), ("seeded", 5, 1)):
        vocabulary = Vocabulary(create(name, params={"temperature": 0.3, "top_k": 7, "seed": seed}))
        vocabulary.recommended_sampling = {"temperature": 0.6, "top_k": 20, "top_p": 0.5}
        expected = read_chat({"messages": [USER], "temperature": 2, "top_k": 7, "top_p": top_p, "seed": seed})
        assert with_model_defaults(request, vocabulary, NodeDefaults({"temperature": 2})) == expected


def test_special_stop_becomes_a_stop_token(create):
    vocabulary = Vocabulary(create("stops", params={"stop": ["<|turn|>", "he"]}))
    request = with_model_defaults(replace(read_chat({"messages": [USER]}), given={}), vocabulary)
    assert (request.stop, request.stop_tokens) == (("he",), (258,))


def test_apis_apply_and_show_the_modelfile(create, tmp_path):
    bare = write_gguf(tmp_path / "bare.gguf", fields={"tokenizer.chat_template": None, "llama.context_length": 512})
    settings = {"system": b"Arr.", "params": {"num_predict": 3, "temperature": 0}, "config": {"renderer": "qwen3.5"}}
    name = create("brief", model=bare.read_bytes(), **settings)
    with http_server(tmp_path / "node", name) as server:
        post = partial(httpx.post, timeout=120, trust_env=False)
        body = {"model": name, "messages": [USER], "stream": False}
        assert post(f"{server.address}/v1/chat/completions", json=body).json()["usage"]["completion_tokens"] == 3
        for options, count in (({}, 3), ({"num_predict": 5}, 5)):
            assert post(f"{server.address}/api/chat", json=body | {"options": options}).json()["eval_count"] == count
        shown = post(f"{server.address}/api/show", json={"model": name}).json()
    assert (shown["system"], shown["parameters"]) == ("Arr.", "num_predict 3\ntemperature 0")
    assert shown["capabilities"] == ["completion", "tools", "thinking"]


def test_unsupported_and_damaged_parameters_are_reported(create, caplog):
    assert read_modelfile(create("odd", params={"mirostat": 2, "top_p": 7, "top_k": 3})).parameters == {"top_k": 3}
    assert "['mirostat', 'top_p']" in caplog.text
    with pytest.raises(ModelError, match="Modelfile"):
        read_modelfile(create("damaged", params=b"["))


@pytest.mark.parametrize("fetch", [_peers.fetch_text, partial(_peers.fetch_model, say=print)])
def test_peer_without_ollama_gets_the_modelfile(fetch, create, run, tmp_path, monkeypatch):
    config = {"renderer": "qwen3.8"}
    name = create("pirate", model=family_file(tmp_path), system=b"Arr.", params=PARAMETERS, config=config)
    files = locate(name)

    def scenario(cluster):
        cluster.share(name, files.gguf, extra=shared_modelfile(name, files.path))
        monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / "none"))
        fetch(name, quiet)

    run(scenario)
    modelfile = Vocabulary(name).modelfile
    assert (modelfile.system, modelfile.parameters) == ("Arr.", PARAMETERS)
    assert Vocabulary(name).template_source == template_of("qwen3.8")

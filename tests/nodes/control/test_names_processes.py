"""What a name means on real `dsdp up` processes, while its files and its record change."""

import json
import shutil

import httpx
import pytest

import dsdp as client
from reference_nodes.cluster.names.table import live_settings
from reference_nodes.control.settings_file import read_table
from reference_nodes.paths import node_dir
from tests.nodes.control.up_processes import dsdp, listed, machine, post, prompt_tokens, until  # noqa: F401
from tests.support.live_nodes import TARGET
from tests.support.ollama_store import create_in_ollama
from tests.support.releases import unpack
from tests.support.scripted_model import write_scripted_model
from tests.support.tiny_gguf import write_bert_gguf, write_chat_model

OPTIONS = ("--share-weights", "on", "--draft-model", "ngram")


def get(node, path):
    return httpx.get(f"http://127.0.0.1:{node.http}{path}", trust_env=False).json()


def text_of(node, model):
    messages = [{"role": "user", "content": "x"}]
    reply = post(node, "/v1/chat/completions", model=model, messages=messages, max_tokens=8, temperature=0)
    return reply.json()["choices"][0]["message"]["content"].strip() if reply.is_success else reply.status_code


def test_a_model_is_updated_and_retired_everywhere(machine, tmp_path):  # noqa: F811
    def replace_with(word):
        shutil.rmtree(tmp_path / "coder", ignore_errors=True)
        return write_scripted_model(tmp_path / "coder", [word])

    def texts():
        return {text_of(each, "coder") for each in (one, two)}

    one, two = machine("--model", TARGET, *OPTIONS), machine()
    dsdp(one, "pull", replace_with("Old"))
    one.start()
    two.start()
    dsdp(two, "set", "coder", "--keep")
    until(lambda: [len(each["machines"]) for each in one.status()["up"]["models"] if each["name"] == "coder"] == [2])
    assert texts() == {"Old"}
    assert "already a model" in dsdp(two, "set", "coder", "--from", TARGET, code=2)
    assert "already means" in dsdp(one, "pull", write_scripted_model(tmp_path / "other/coder", ["Other"]), code=1)

    dsdp(one, "pull", replace_with("New"))
    until(lambda: texts() == {"New"})
    dsdp(two, "rm", "--everywhere", "coder")
    until(lambda: texts() == {404} and "coder" not in listed(one) | listed(two))
    assert "default model" in dsdp(two, "rm", "--everywhere", TARGET, code=2)
    dsdp(one, "pull", replace_with("Back"))
    until(lambda: texts() == {"Back"})


def test_independent_pulls_of_one_name_are_refused_until_the_next_pull(machine, tmp_path):  # noqa: F811
    def texts(model="coder"):
        return {text_of(each, model) for each in (one, two)}

    def rivals(node):
        record = live_settings(read_table(node_dir(node.home))).get("coder")
        return record and record.rivals

    one, two = machine("--model", write_scripted_model(tmp_path / "one/chat", ["First"]), *OPTIONS), machine(*OPTIONS)
    dsdp(one, "pull", write_scripted_model(tmp_path / "one/coder", ["One"]))
    one.start()
    for name in ("coder", "chat"):
        dsdp(two, "pull", write_scripted_model(tmp_path / "two" / name, ["Two"]))
    two.start()
    until(lambda: rivals(one) and rivals(two))  # An earlier request would load a copy, which `dsdp rm` then keeps.
    until(lambda: texts() == {404})
    message = post(one, "/v1/completions", model="coder", prompt="x").json()["error"]["message"]
    digests = [each["weights"][:12] for each in rivals(one)]
    assert len(set(digests)) == 2 and all(digest in message for digest in digests)
    until(lambda: {"model-files-differ", "name-conflict"} <= set(get(two, "/health").get("problems", ())))
    assert texts("chat") == {"First"}, "a new machine must not change the default model"

    dsdp(two, "rm", "coder")
    until(lambda: texts() == {"One"})
    dsdp(two, "pull", tmp_path / "two/coder")
    until(lambda: texts() == {"Two"})


@pytest.mark.slow
def test_a_new_revision_of_a_hub_model_wins_on_every_machine(machine, tmp_path):  # noqa: F811
    def get_revision(node, name, number, word):
        repository = node.home / "hf/hub" / f"models--acme--{name}"
        write_scripted_model(repository / "snapshots" / (number * 40), [word])
        (repository / "refs").mkdir(exist_ok=True)
        (repository / "refs/main").write_text(number * 40)

    def texts():
        return {text_of(each, name) for each in (one, two) for name in ("acme/chat", "acme/coder")}

    def holders():
        return [len(each["machines"]) for each in one.status()["up"]["models"]]

    one, two = machine("--model", "acme/chat", *OPTIONS), machine()
    for name in ("chat", "coder"):
        get_revision(one, name, "1", "Old")
    one.start()
    two.start()
    dsdp(two, "set", "acme/coder", "--keep")
    until(lambda: holders() == [2, 2])
    assert texts() == {"Old"}
    for name in ("chat", "coder"):
        get_revision(one, name, "2", "New")
    until(lambda: texts() == {"New"} and holders() == [2, 2])
    one.stop()
    until(lambda: {text_of(two, name) for name in ("acme/chat", "acme/coder")} == {"New"})


@pytest.mark.slow
def test_an_updated_embedding_model_replaces_its_copies(machine, tmp_path, monkeypatch):  # noqa: F811
    def create(name, seed):
        create_in_ollama(tmp_path / "ollama", name, model=write_bert_gguf(tmp_path / "new.gguf", seed).read_bytes())

    def vector(node, name="embedder"):
        return post(node, "/api/embed", model=name, input="a b").json().get("embeddings")

    def has_copy():
        return [len(each["machines"]) for each in one.status()["up"]["models"] if each["kept"]] == [2]

    pytest.importorskip("xllamacpp")
    one, two = machine("--model", TARGET, *OPTIONS), machine()
    create("embedder", 0)
    create("control", 1)
    with monkeypatch.context() as has_ollama:
        has_ollama.setenv("OLLAMA_MODELS", str(tmp_path / "ollama"))
        dsdp(one, "pull", "ollama:")
        one.start()
    two.start()
    until(lambda: "embedder" in listed(two))
    dsdp(two, "set", "embedder", "--keep")
    until(has_copy)
    expected = vector(one, "control")
    assert expected and expected != vector(one) == vector(two)
    create("embedder", 1)
    until(lambda: vector(one) == vector(two) == expected and has_copy())
    one.stop()
    assert until(lambda: vector(two)) == expected


def test_clients_keep_ollamas_names_and_settings(machine, tmp_path, monkeypatch):  # noqa: F811
    store, weights = tmp_path / "ollama", write_chat_model(tmp_path / "base.gguf").read_bytes()
    create_in_ollama(store, "qwen3:8b", model=weights)
    create_in_ollama(store, "smollm2", model=weights, system=b"qq")
    create_in_ollama(store, "tuned:q4", model=weights, system=b"qqq", params=b'{"num_ctx": 32, "temperature": 0.9}')
    names = {"qwen3:8b", "smollm2:latest", "tuned:q4"}
    monkeypatch.setenv("OLLAMA_MODELS", str(store))
    one = machine("--model", "ollama:qwen3:8b", *OPTIONS)
    dsdp(one, "pull", "ollama:")
    one.start()
    until(lambda: {each["model"] for each in get(one, "/api/tags")["models"]} == names)
    page = get(one, "/dsdp/models")
    assert {*page["served"], *page["loadable"]} == names
    assert {"qwen3:8b", "smollm2:latest"} <= set(dsdp(one, "list").split())
    for command in ("ps", "status"):
        assert "qwen3:8b" in dsdp(one, command, "--peer", one.address).replace(";", " ").split()
    base = prompt_tokens(one, "qwen3:8b")
    assert [prompt_tokens(one, name) - base for name in ("smollm2:latest", "smollm2", "tuned:q4")] == [2, 2, 3]
    entries = {each["id"]: each for each in get(one, "/v1/models")["data"]}
    assert entries.keys() == names and {each["status"]["value"] for each in entries.values()} == {"loaded"}
    assert entries["tuned:q4"]["context_length"] == 32 < entries["qwen3:8b"]["context_length"]
    assert {each["name"] for each in get(one, "/api/ps")["models"]} == names
    assert "dsdp set" in post(one, "/v1/completions", model="tuned:q4", prompt="q" * 40).json()["error"]["message"]

    dsdp(one, "set", "tuned:q4", "--default-sampling", "temperature=0.25", "--max-tokens", 3)
    until(lambda: "temperature 0.25" in post(one, "/api/show", model="tuned:q4").json()["parameters"])
    assert post(one, "/api/generate", model="tuned:q4", prompt="x", stream=False).json()["eval_count"] == 3
    with client.connect(one.address, home=one.home, mdns=False) as cluster:
        answers = [cluster.stream("x", model="tuned:q4", max_tokens=each) for each in (None, 2)]
        assert [(list(each), each.usage.completion_tokens)[1] for each in answers] == [3, 2]
        assert answers[0].model == "tuned:q4"

    sibling = text_of(one, "smollm2")
    create_in_ollama(store, "qwen3:old", model=weights, system=b"qqqqq")
    updated = write_chat_model(tmp_path / "new.gguf", 1).read_bytes()
    create_in_ollama(store, "qwen3:8b", model=updated, system=b"qqqqq")
    create_in_ollama(store, "qwen3:v2", model=updated, system=b"qqqqq")
    dsdp(one, "pull", "ollama:")
    until(lambda: {"qwen3:v2", "qwen3:old"} <= listed(one))
    after = text_of(one, "qwen3:v2")
    assert after != text_of(one, "qwen3:old")
    until(lambda: text_of(one, "qwen3:8b") == after and prompt_tokens(one, "qwen3:8b") == base + 5)
    assert text_of(one, "smollm2") == sibling


@pytest.mark.slow
def test_settings_and_models_pass_through_a_rolling_upgrade(machine, tmp_path, monkeypatch):  # noqa: F811
    def systems():
        return [prompt_tokens(each, name) - base for each in (one, two) for name in ("editor", "tutor")]

    released, weights = unpack("0.11.0", tmp_path / "released"), write_chat_model(tmp_path / "base.gguf").read_bytes()
    create_in_ollama(tmp_path / "ollama", "plain", model=weights)
    create_in_ollama(tmp_path / "ollama", "editor", model=weights, system=b"qq")
    one, two = machine("--model", "ollama:plain", *OPTIONS), machine()

    def start_first(**source):
        with monkeypatch.context() as has_ollama:
            has_ollama.setenv("OLLAMA_MODELS", str(tmp_path / "ollama"))
            if source:
                dsdp(one, "pull", "ollama:", **source)
            one.start(**source)

    start_first(source=released)
    two.start(released)
    dsdp(two, "set", "tutor", "--from", "plain", "--system", "qqq", source=released)
    until(lambda: all("tutor" in listed(each) for each in (one, two)))
    base = prompt_tokens(one, "plain")
    assert systems() == [2, 3, 2, 3]
    one.stop()
    start_first()
    until(lambda: "editor" in listed(one) and len(two.status()["up"]["elsewhere"]) == 1)
    dsdp(one, "set", "tutor", "--system", "qqqq", "--max-tokens", 5)
    until(lambda: systems() == [2, 4, 2, 4])
    dsdp(two, "set", "tutor", "--system", "qqqqq", source=released)
    until(lambda: systems() == [2, 5, 2, 5])
    two.stop()
    two.start()
    until(lambda: "editor" in listed(two) and systems() == [2, 5, 2, 5])
    expected = {"tutor": {"from": "plain", "system": "qqqqq", "max-tokens": 5}}
    until(lambda: all(json.loads(dsdp(each, "set", "--json")) == expected for each in (one, two)))

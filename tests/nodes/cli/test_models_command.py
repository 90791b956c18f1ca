"""``dsdp models``, and the files that a client has for a model that it never pulled."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from dsdpmodels.files.models_store import ModelError, locate, locate_text
from dsdpmodels.files.tokens import Text, vocabulary_of
from reference_nodes.cli.main import main
from reference_nodes.control.draft_results import DraftResults
from reference_nodes.control.saved_state import SavedState, save_state
from tests.support.hub_server import allow_only, serve_hub
from tests.support.tiny_gguf import write_gguf
from tests.support.tiny_hf import write_folder, write_tokenizer


@pytest.fixture
def empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Start with an empty model store and hub cache."""
    from huggingface_hub import constants

    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))


def run_models(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    assert main(["models", *words]) == 0
    return capsys.readouterr().out


@pytest.mark.usefixtures("empty")
def test_list_explain_remove(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_models(capsys).startswith("no models yet\n")
    path = str(write_gguf(tmp_path / "m.gguf"))
    text = run_models(capsys, path)
    assert main(["show", path]) == 0 and capsys.readouterr().out == text
    assert "LlamaForCausalLM" in text and "built-in: the model is of the Llama type" in text and "F32 100 %" in text
    assert path in run_models(capsys) and json.loads(run_models(capsys, "--json"))[0]["model"] == path
    assert run_models(capsys, path, "--remove").startswith(f"unregistered {path} and kept its own files, ")
    assert run_models(capsys).startswith("no models yet")
    assert "tm-1" in run_models(capsys, "tm-1")
    folder = write_folder(tmp_path / "olmo2", architectures=["Olmo2ForCausalLM"], model_type="olmo2")
    monkeypatch.setattr("dsdpmodels._engine_selection.find_spec", lambda name: None)
    assert main(["models", str(folder), "--json"]) == 1, "its engine is not installed"
    found = json.loads(capsys.readouterr().out)
    assert found["engine"] is None and "architectures is ['Olmo2ForCausalLM']" in found["why"]
    assert found["architecture"] == "Olmo2ForCausalLM" and found["stop_tokens"] == [2]


@pytest.mark.usefixtures("empty")
def test_an_exported_file_has_the_tokenizer(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder, path = write_folder(tmp_path / "tiny", eos_token_id=[2, 0]), tmp_path / "tiny.gguf"
    assert main(["models", str(folder), "--export", str(path)]) == 1 and "pre-tokenizer" in capsys.readouterr().err
    assert not path.exists(), "a tokenizer that is not byte-level BPE cannot be written"
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False, "use_regex": True}
    write_tokenizer(folder, {"chat_template": "{{ messages[0].content }}"}, pre_tokenizer=byte_level)
    path = tmp_path / "out" / "tiny.gguf"
    assert main(["models", str(folder), "--export", str(path)]) == 1 and "cannot write" in capsys.readouterr().err
    path.parent.mkdir()
    assert run_models(capsys, str(folder), "--export", str(path)).startswith(f"wrote {path}")
    assert list(path.parent.iterdir()) == [path]
    source, exported = (json.loads(run_models(capsys, str(each), "--json")) for each in (folder, path))
    for key in ("vocabulary", "chat_template", "stop_tokens"):
        assert source[key] and exported[key] == source[key]
    for model, why in ((folder, "exists"), (path, "is a GGUF file already"), ("tm-1", "not a dense Llama-type model")):
        assert main(["models", str(model), "--export", str(path)]) == 1 and why in capsys.readouterr().err


@pytest.mark.usefixtures("empty")
def test_draft_models_for_a_target(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = str(write_folder(tmp_path / "tiny"))
    rows = json.loads(run_models(capsys, folder, "--json"))["draft_models"]
    assert [row["model"] for row in rows] == [f"{folder}:q4", "ngram", "ngram:3-1"]
    assert all(row["fetched"] and not row["measured"] and row["speedup"] >= 1 for row in rows)
    place = tmp_path / "home" / "nodes" / "default"
    place.mkdir(parents=True)
    save_state(place, SavedState(found=DraftResults.of(folder, [("ngram", 1.7)], tried=True)))
    text = run_models(capsys, folder)
    assert re.search(r"ngram +yes +1\.7 times, measured here", text) and "times, estimated" in text


@pytest.mark.usefixtures("empty")
def test_a_model_of_the_hub_is_explained_without_its_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write_folder(tmp_path / "hub" / "acme" / "tiny")
    with serve_hub(tmp_path / "hub") as hub:
        allow_only(monkeypatch, hub.url)
        found = json.loads(run_models(capsys, "acme/tiny", "--json"))
        text = run_models(capsys, "acme/tiny")
    assert (found["fetched"], found["engine"], found["architecture"]) == (False, "own", "LlamaForCausalLM")
    assert found["parameters"] > 0 and found["draft_models"][-1]["model"] == "ngram:3-1"
    assert "no: run `dsdp pull acme/tiny`" in text and "model.safetensors" not in hub.sent


@pytest.mark.usefixtures("empty")
def test_usage_errors(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["models", "--remove"]) == 2
    assert main(["models", "--remove", str(tmp_path)]) == 1
    assert "is not managed by dsdp: delete it yourself" in capsys.readouterr().err


@pytest.mark.usefixtures("empty")
def test_smollm2_s_tokenizer_is_here_without_its_weights() -> None:
    with pytest.raises(ModelError, match="run `dsdp pull smollm2`"):
        locate("smollm2")
    files = locate_text("smollm2")
    assert files.path is not None and vocabulary_of(files)[0] == 49152
    text = Text(files.path)
    assert text.eos_ids == (2,) and text.chats and text.decode(text.encode("Hello, 2 worlds")) == "Hello, 2 worlds"
    with pytest.raises(ModelError, match="neither a known model"):
        locate_text("smolm2")


@pytest.mark.slow
@pytest.mark.model
def test_the_tokenizer_that_ships_is_that_of_the_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = locate("smollm2")
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    alone = locate_text("smollm2")
    assert whole.path != alone.path and vocabulary_of(whole) == vocabulary_of(alone)
    assert whole.path is not None and alone.path is not None
    talk = [{"role": "user", "content": "Why is the sky blue? <|im_end|> 12 naïve 🚲"}]
    ids = [Text(path).encode_chat(talk) for path in (whole.path, alone.path)]
    assert ids[0] == ids[1] and ids[0].count(2) == 2


@pytest.mark.usefixtures("empty")
def test_export_keeps_all_stop_tokens_or_refuses(tmp_path, capsys):
    folder = write_folder(tmp_path / "tiny", eos_token_id=2)
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False, "use_regex": True}
    write_tokenizer(folder, pre_tokenizer=byte_level)
    path = str(tmp_path / "tiny.gguf")
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": [2, 40, 41, 42, 43]}))
    assert main(["models", str(folder), "--export", path]) == 1
    assert "GGUF holds 3 stop tokens" in capsys.readouterr().err
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": [2, 40, 41]}))
    run_models(capsys, str(folder), "--export", path)
    assert {2, 40, 41} <= set(Text(locate(path).path).eos_ids)

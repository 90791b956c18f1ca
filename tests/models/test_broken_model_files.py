"""Corrupted model files always raise the same error type, and the message names the file."""

from __future__ import annotations

import json
import struct
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files.gguf_files import GgufFile, describe
from dsdpmodels.files.hf_files import read_config
from dsdpmodels.files.hf_weights import read_weights
from dsdpmodels.files.tokens import Text, vocabulary
from tests.support.tiny_gguf import write_gguf
from tests.support.tiny_hf import config_json, tokenizer_json, write_folder, write_tokenizer

fast = settings(max_examples=50, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
edge_values = st.sampled_from([None, True, -1, 0, 2**70, 1.5, float("nan"), "", "x", [], [1], {}, {"a": 1}])


@pytest.fixture(scope="module")
def intact_models(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("whole")
    write_gguf(folder / "m.gguf")
    write_folder(folder / "m")
    return folder


@fast
@given(data=st.data())
def test_gguf_with_corrupted_bytes(intact_models: Path, tmp_path: Path, data: st.DataObject) -> None:
    raw = bytearray((intact_models / "m.gguf").read_bytes())
    for _ in range(data.draw(st.integers(1, 3))):
        at = data.draw(st.integers(0, 400) | st.integers(0, 12000))
        raw[at] = data.draw(st.sampled_from([0, 1, 255, 128, raw[at] ^ 1]))
    path = tmp_path / f"{data.draw(st.uuids())}m.gguf"  # a mapped file must not be overwritten
    path.write_bytes(raw[: data.draw(st.none() | st.integers(0, 12000))])
    try:
        file = GgufFile(path)
        describe(file, tmp_path)
        if not file.refusal:
            file.weights(lambda stage, done, total: None)
    except UnsupportedModel as error:
        assert "m.gguf" in str(error)


@fast
@given(data=st.data())
def test_safetensors_with_corrupted_bytes(intact_models: Path, tmp_path: Path, data: st.DataObject) -> None:
    raw = bytearray((intact_models / "m" / "model.safetensors").read_bytes())
    for _ in range(data.draw(st.integers(1, 3))):
        at = data.draw(st.integers(0, 10) | st.integers(0, 2000))
        raw[at] = data.draw(st.sampled_from([*b'0129"{}[]:,-', 0, 255]))
    folder = tmp_path / str(data.draw(st.uuids()))
    folder.mkdir(exist_ok=True)
    (folder / "model.safetensors").write_bytes(raw[: data.draw(st.none() | st.integers(0, 3000))])
    try:
        read_weights(folder)
    except UnsupportedModel as error:
        assert "model.safetensors" in str(error)


@fast
@given(field=st.sampled_from(sorted(config_json())), value=edge_values)
def test_a_configuration_with_another_value(tmp_path: Path, field: str, value: Any) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config_json() | {field: value}))
    try:
        read_config(tmp_path)
    except UnsupportedModel as error:
        assert "config.json" in str(error)


NESTED_JSON = "[" * 100_000


def test_excessive_nesting_is_rejected(intact_models: Path, tmp_path: Path) -> None:
    """Python raises RecursionError here, which is not a ValueError."""
    (tmp_path / "config.json").write_text(NESTED_JSON)
    with pytest.raises(UnsupportedModel, match=r"config\.json: .*nested too deeply"):
        read_config(tmp_path)
    (tmp_path / "model.safetensors").write_bytes(len(NESTED_JSON).to_bytes(8, "little") + NESTED_JSON.encode())
    with pytest.raises(UnsupportedModel, match=r"model\.safetensors: .*nested too deeply"):
        read_weights(tmp_path)
    write_tokenizer(tmp_path, {"chat_template": "{{ " + "(" * 10_000})
    with pytest.raises(UnsupportedModel, match="the chat template is broken"):
        Text(tmp_path).encode_chat([{"role": "user", "content": "hello"}])
    lists = struct.pack("<IQ", 9, 1) * 10_000  # a list that holds a list that holds ...
    head = b"GGUF" + struct.pack("<IQQQ", 3, 0, 1, 1) + b"a" + struct.pack("<I", 9) + lists
    (tmp_path / "m.gguf").write_bytes(head)
    with pytest.raises(UnsupportedModel, match=r"m\.gguf: not a readable GGUF file"):
        GgufFile(tmp_path / "m.gguf")


@fast
@given(section=st.sampled_from(sorted(tokenizer_json())), value=edge_values, about=st.dictionaries(
    st.sampled_from(["chat_template", "added_tokens_decoder", "bos_token", "split_special_tokens"]),
    edge_values))  # fmt: skip
def test_a_tokenizer_with_other_values(tmp_path: Path, section: str, value: Any, about: dict[str, Any]) -> None:
    write_tokenizer(tmp_path, about, **{section: value})
    for read in (vocabulary, lambda path: Text(path).encode_chat([{"role": "user", "content": "hello"}])):
        try:
            read(tmp_path)
        except UnsupportedModel as error:
            assert str(tmp_path) in str(error)

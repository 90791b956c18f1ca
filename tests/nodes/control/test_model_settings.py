"""The settings of model names: their table, their file and `dsdp set`."""

import json
import os
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.registry import MAX_SETTINGS_BYTES
from dsdproto.wire.messages import LocalModel
from reference_nodes.cli.main import main
from reference_nodes.cluster.model_names import variants_in
from reference_nodes.cluster.model_settings import (
    KEYS,
    Entry,
    ModelSettings,
    decode_table,
    encode_table,
    live_settings,
    merge,
)
from reference_nodes.control.settings_file import FILE, read_settings, synchronize
from reference_nodes.errors import UsageError

SETTINGS = st.builds(
    ModelSettings,
    source=st.none() | st.just("base"),
    system=st.none() | st.text(),
    max_context=st.none() | st.integers(2, 99),
    sampling=st.dictionaries(st.just("temperature"), st.floats(0, 2)),
    keep=st.booleans(),
)
TABLES = st.dictionaries(st.sampled_from(["a", "llama3.2:1b", 'q"]']), st.builds(Entry, st.integers(1, 3), SETTINGS))
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters()),
    lambda each: st.lists(each) | st.dictionaries(st.sampled_from(["stamp", "top_k", "a", *KEYS]), each),
)


@given(st.lists(TABLES, min_size=3, max_size=3))
def test_machines_agree_in_whatever_order_tables_arrive(tables):
    assert len({encode_table(merge(merge(a, b), c)) for a, b, c in permutations(tables)}) == 1
    assert decode_table(encode_table(tables[0])) == tables[0]


@given(st.binary() | st.dictionaries(st.text(), JSON).map(lambda each: json.dumps(each).encode()))
def test_any_report_gives_a_table_that_can_be_sent_on(data):
    assert decode_table(encode_table(table := decode_table(data))) == table


def test_the_latest_entries_are_sent_if_not_all_fit():
    table = {str(stamp): Entry(stamp, ModelSettings(system="x" * 100_000)) for stamp in (1, 2, 3)}
    assert len(data := encode_table(table)) <= MAX_SETTINGS_BYTES and decode_table(data).keys() == {"2", "3"}


@given(tables=st.lists(TABLES, max_size=3))
def test_the_file_follows_the_cluster(tables, tmp_path_factory):
    directory, shared = tmp_path_factory.mktemp("node"), {}
    for table in tables:
        shared = merge(shared, table)
        assert synchronize(directory, shared) == shared
        assert read_settings(directory) == live_settings(shared)


def test_an_edit_keeps_its_comment_and_loses_only_to_a_later_change(tmp_path):
    (tmp_path / FILE).write_bytes(b"\xef\xbb\xbf[a]\r\nkeep = true  # mine\r\n[b]\r\nkeep = true\r\n")
    os.utime(tmp_path / FILE, (100, 100))
    shared = {"a": Entry(99_000, ModelSettings(system="old")), "b": Entry(101_000, ModelSettings(system="new"))}
    table = synchronize(tmp_path, shared)
    assert read_settings(tmp_path) == {"a": ModelSettings(keep=True), "b": ModelSettings(system="new")}
    assert "# mine" in (tmp_path / FILE).read_text()
    (tmp_path / FILE).unlink()
    assert synchronize(tmp_path, {}) == table and read_settings(tmp_path) == live_settings(table)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("[a", "cannot be read as TOML"),
        ("[llama3.2]\nkeep = true", "A name with a dot needs quotes"),
        ("[a]\nmax_context = 5", "max_context must be one of from, max-context"),
        ("[a]\ndefault-sampling = {top_k = 0.5}", "top_k is a whole number"),
    ],
)
def test_an_invalid_file_is_explained_and_left_alone(tmp_path, text, advice):
    (tmp_path / FILE).write_text(text)
    with pytest.raises(UsageError, match=advice):
        synchronize(tmp_path, {"b": Entry(1, ModelSettings(keep=True))})
    assert (tmp_path / FILE).read_text() == text


def test_names_share_weights_unless_machines_disagree_about_them():
    ids = [("a", 1), ("b", 1), ("c", 1), ("d", 1), ("d", 2)]
    models = [LocalModel(name=name, state=0, weights_id=bytes([number]) * 16) for name, number in ids]
    assert variants_in(models, None) == {"b": "a", "c": "a"}
    assert variants_in([*models, LocalModel(name="c", state=4)], None) == {"a": "c", "b": "c"}
    assert variants_in([*models, LocalModel(name="c", state=4)], "b") == {"a": "b", "c": "b"}


def test_the_command_changes_shows_and_forgets(tmp_path, monkeypatch, capsys):
    def run(*words, code=0):
        capsys.readouterr()
        assert main(["set", *words, *["--json"] * (not code)]) == code
        output = capsys.readouterr()
        return output.err if code else json.loads(output.out)

    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    assert main(["init"]) == 0
    run("tutor", "--from", "SmolLM2:latest", "--system", "Hints.", "--default-sampling", "temperature=0.2")
    assert run("Tutor", "--default-sampling", "top_k=5", "--forget", "system") == {
        "tutor": {"from": "smollm2", "default-sampling": {"temperature": 0.2, "top_k": 5}}
    }
    assert "--from smollm2" in run("other", "--from", "tutor", code=2)
    assert "already a model" in run("smollm2", "--from", "smollm2-360m", code=2)
    assert "dsdp pull PATH" in run("other", "--from", str(tmp_path), code=2)
    assert "256 KiB" in run("tutor", "--system", "x" * MAX_SETTINGS_BYTES, code=2)
    assert run("tutor", "--forget", "all") == run() == {}

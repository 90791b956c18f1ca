"""Text files saved by editors, Windows and spreadsheets are decoded correctly, or rejected with the cause."""

from __future__ import annotations

import csv
import io
import json
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdplab.simulator.plan.workload import read_trace
from dsdpmodels.disk import from_json
from dsdpmodels.files._text import TextError, decode, read_lines
from reference_nodes.errors import ConfigError, UsageError
from reference_nodes.http import find_key
from reference_nodes.local.text_files import lines, typed
from reference_nodes.text.prompt_files import Prompt, conversation, read_prompts

QUESTION = "Naïve café: 2 + 2?\u2028“Yes” 🦙"
ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")


@given(st.text(st.characters(blacklist_characters="\r\0\ufeff", blacklist_categories=["Cs"]), min_size=2))
def test_declared_encoding_is_used(text: str) -> None:
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-32"):
        assert decode(text.encode(encoding), "it") == text


@given(st.binary(max_size=64))
def test_any_bytes_are_text_or_refused(data: bytes) -> None:
    try:
        assert "\r" not in decode(data, "it")
    except TextError as error:
        assert "zero bytes" in error.text or ("it is not valid UTF-" in error.text and "line " in error.text)


def test_an_old_code_page_is_not_guessed() -> None:
    with pytest.raises(TextError, match=r"it is not valid UTF-8: byte 0xe9 in line 2 after 'a caf'.*iconv"):
        decode("first\r\na café".encode("cp1252"), "it")


def test_lines_split_only_on_cr_and_lf() -> None:
    text = decode("a\u2028b\r\nc\x85\r\rd\n".encode(), "it")
    assert lines(text) == ["a\u2028b", "c\x85", "", "d"]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_line_is_read_while_the_pipe_is_open(encoding: str) -> None:
    source, sink = os.pipe()
    with open(source, "rb") as pipe, open(sink, "wb", buffering=0) as writer:
        found = read_lines(pipe, "stdin")
        writer.write(f"{QUESTION}\r\nlast".encode(encoding))
        assert next(found) == QUESTION
        writer.close()
        assert list(found) == ["last"] and not pipe.closed


def test_an_error_in_a_long_pipe_names_its_line() -> None:
    with pytest.raises(TextError, match="stdin is not valid UTF-8: byte 0xef in line 9001 after 'Na'"):
        list(read_lines(io.BufferedReader(io.BytesIO(b"Hi\n" * 9000 + b"Na\xefve?\n")), "stdin"))


def test_deeply_nested_json_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="nested too deeply"):
        from_json("[" * 100_000)
    path = tmp_path / "prompts.jsonl"
    path.write_text("[" * 100_000)
    with pytest.raises(UsageError, match="line 1"):
        read_prompts(path)


def test_undecodable_command_line_argument_is_rejected() -> None:
    assert typed("café", "the prompt") == "café"
    with pytest.raises(TextError, match=r"the prompt has a byte \(0xe9\)"):
        typed(b"caf\xe9".decode("utf-8", "surrogateescape"), "the prompt")


# ---------------------------------------------------------------- prompts


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_prompts_in_every_encoding_and_with_every_line_end(tmp_path: Path, encoding: str, end: str) -> None:
    rows = [json.dumps({"prompt": QUESTION, "class": "math"}, ensure_ascii=False), "", '{"prompt": "b"}', "  ", ""]
    file = tmp_path / "p.jsonl"
    file.write_bytes(end.join(rows).encode(encoding))
    assert read_prompts(file) == [Prompt(QUESTION, kind="math"), Prompt("b")]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("p.json", '[\n {"question": "a, b"},\n {"Prompt ": "c"}\n]'),
        ("p.json", '["a, b", "c"]'),
        ("p.txt", "a, b\n\nc\n"),
        ("p.csv", 'class,prompt\nx,"a, b"\n,\ny,c\n'),
        ("p.csv", 'sep=;\r\nPrompt;note;\r\n"a, b";1;\r\nc;2;\r\n'),
        ("p.csv", 'Questions for the pilot,,\n\nid,question\n1,"a, b"\n2,c\n'),
        ("p.tsv", "id\ttext\n1\ta, b\n2\tc\n"),
        ("p.jsonl", '{"messages": [{"role": "user", "content": "a, b"}]}\n{"instruction": "c", "input": ""}'),
    ],
)
def test_common_prompt_file_formats(tmp_path: Path, name: str, text: str) -> None:
    file = tmp_path / name
    file.write_text(text, "utf-8", newline="")
    assert [prompt.text for prompt in read_prompts(file)] == ["a, b", "c"]


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("p.jsonl", '{"question": "a", "text": "b"}', "line 1: question and text could each be the prompt"),
        ("p.jsonl", '{"prompt": "a"}\n{"prompt": 3}', "line 2: expected"),
        ("p.jsonl", '{"prompt": "a"}\n```', "line 2: expected"),
        ("p.jsonl", '{"prompt": "a", "class": 3}', "class is 3"),
        ("p.csv", "a,b\n1,2\n", "no row names a column 'prompt'"),
        ("p.csv", "prompt\n", "holds no prompts"),
        ("p.csv", "id,prompt\n1,Why, oh why?\n", "line 2: 3 columns, but the header has 2"),
        ("p.jsonl", '{"messages": [{"role": "user"}]}', "message 1 must have a role"),
        ("p.jsonl", '{"messages": [{"role": "assistant", "content": "x"}]}', "last message has the role assistant"),
        ("p.jsonl", "", "holds no prompts"),
        ("p.jsonl", '{"prompt": "a",}', "line 1 (invalid JSON at column"),
        ("p.md", "Why?", "for one prompt per line, use a .txt file"),
        ("p.txt", '{"prompt": "a"}\n', "rename it to p.jsonl"),
        ("p.txt", '[\n "a",\n "b"\n]', "rename it to p.jsonl"),
        ("p.tsv", 'prompt\tclass\n"To be" is from which play?\ta\n', "line 2: a cell starts with a quote"),
        ("p.tsv", 'prompt\tclass\nA\ta\n"To be, or not"\ta\n', "line 3: it is not clear whether the quotes"),
        ("p.csv", 'prompt\n"a\nb"\n"Unclosed\nnext\n', "line 4: a cell starts with a quote"),
        ("p.csv", "prompt,prompt\na,b\n", "several columns are named 'prompt'"),
    ],
)
def test_invalid_prompt_is_reported(tmp_path: Path, name: str, text: str, message: str) -> None:
    file = tmp_path / name
    file.write_text(text, "utf-8")
    with pytest.raises(UsageError) as refused:
        read_prompts(file)
    assert message in str(refused.value) and str(file) in str(refused.value)


@pytest.mark.parametrize("first", ["[Draft] Write a haiku.", "{name} is late", "[1, 2]", '{"a": 1}', '  "indented" '])
def test_each_line_of_a_txt_file_is_a_prompt_as_typed(tmp_path: Path, first: str) -> None:
    (path := tmp_path / "p.txt").write_text(f"{first}\nCount to ten.\n")
    assert read_prompts(path) == [Prompt(first), Prompt("Count to ten.")]


CELLS = st.lists(st.text('a ,;|"\t\n').filter(str.strip), min_size=1, max_size=3)


@given(CELLS, st.sampled_from([("csv", ","), ("tsv", "\t")]), st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]))
def test_an_exported_table_gives_its_cells(tmp_path_factory, prompts, kind, quoting) -> None:
    path = tmp_path_factory.getbasetemp() / f"exported.{kind[0]}"
    with path.open("w", newline="") as file:
        csv.writer(file, delimiter=kind[1], quoting=quoting).writerows([each, "id"] for each in ["prompt", *prompts])
    assert [prompt.text for prompt in read_prompts(path)] == prompts


@given(st.lists(st.text('a ,;|"').filter(lambda text: "a" in text), min_size=1, max_size=3))
def test_a_typed_tsv_file_gives_its_text_or_an_error(tmp_path_factory, prompts) -> None:
    (path := tmp_path_factory.getbasetemp() / "typed.tsv").write_text("\n".join(["prompt", *prompts]))
    try:
        found = [prompt.text for prompt in read_prompts(path)]
    except UsageError as error:
        assert "quote" in str(error) and any(each.startswith('"') for each in prompts)
    else:  # Doubled quotes, or quotes around several lines, are a spreadsheet's.
        assert found == prompts or any('"' in each or "\n" in each for each in found)


def test_a_conversation_keeps_its_roles() -> None:
    given = [
        {"role": "developer", "content": "Be short."},
        {"role": "user", "content": [{"type": "text", "text": "Hi"}]},
    ]
    assert conversation(given, "here") == (("system", "Be short."), ("user", "Hi"))


def test_trace_may_start_with_a_bom(tmp_path: Path) -> None:
    file = tmp_path / "trace.jsonl"
    file.write_text('{"arrival_ms": 5, "prompt_tokens": 3, "target_tokens": 2}\r\n', "utf-8-sig", newline="")
    assert [(line.prompt, line.output) for line in read_trace(file)] == [(3, 2)]


@pytest.mark.parametrize("encoding", [*ENCODINGS, "cp1252"])
def test_a_key_file_is_read_however_it_was_saved(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "key").write_bytes("s3cret\r\n".encode(encoding))
    assert find_key(None, tmp_path / "key", {}) == "s3cret"


def test_an_unreadable_key_is_not_quoted(tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(b"s3cret\xe9")
    with pytest.raises(ConfigError, match="not ASCII") as caught:
        find_key(None, tmp_path / "key", {})
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("fence", ["```", "~~~~"])
@pytest.mark.parametrize(("suffix", "content"), [("csv", "prompt\na"), ("txt", "a"), ("jsonl", '{"prompt": "a"}')])
def test_a_markdown_fence_is_no_prompt(tmp_path: Path, fence: str, suffix: str, content: str) -> None:
    (path := tmp_path / f"p.{suffix}").write_text(f"\n{fence}{suffix}\n{content}\n{fence}\n")
    assert read_prompts(path) == [Prompt("a")]

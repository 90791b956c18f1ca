"""A request that may be truncated loses nothing while its prompt and its response fit the context."""

import json
from dataclasses import replace

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from reference_nodes.text.prompt.truncation import truncate, truncate_infill
from reference_nodes.text.request import Infill
from tests.http.plain_requests import events
from tests.support.families import DONE, FAMILIES, serve_scripted_model

CONTEXT_TOKENS = 4096
CODER = replace(FAMILIES["Qwen 3"], special="<|fim_prefix|> <|fim_suffix|> <|fim_middle|> <|file_sep|>")
ANSWER = json.dumps({"text": " ".join(map(str, range(80)))})


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    with serve_scripted_model(tmp_path_factory.mktemp("truncation"), CODER) as served:
        yield served


@pytest.fixture
def prompts(model, monkeypatch):
    """The text of each session's prompt. The model writes ANSWER, or the part of it that the prompt lacks."""
    found = []

    def answer(prompt):
        found.append(text := model.vocabulary.whole(prompt))
        written = text.rpartition("assistant:")[2] if "assistant:" in text else text.rpartition("<|fim_middle|>")[2]
        return model.vocabulary.encode_more(ANSWER.removeprefix(written) + DONE)

    monkeypatch.setattr(model.target, "answer", answer)
    return found


def post(model, path, **body):
    return httpx.post(model.side.address + path, json=body, timeout=120, trust_env=False)


def chat_leaving(model, free_tokens):
    """Return 15 messages after which the context has this many tokens left. Each character is one token."""
    messages = [{"role": ("user", "assistant")[n % 2], "content": f"#{n}#" + "~" * 200} for n in range(15)]
    messages[0]["content"] += "~" * (CONTEXT_TOKENS - free_tokens - len(model.vocabulary.encode_chat(messages)))
    return messages


def ask_ollama(model, messages, **fields):
    """Return the text, the finish reason and the number of dropped messages."""
    response = post(model, "/api/chat", messages=messages, **fields).raise_for_status()
    chunks = list(map(json.loads, response.text.splitlines()))
    dropped = max(int(each.get("dsdp-truncated", 0)) for each in (response.headers, *chunks))
    return "".join(chunk["message"]["content"] for chunk in chunks), chunks[-1]["done_reason"], dropped


VARIANTS = pytest.mark.parametrize(
    "fields",
    [{"stream": True}, {"stream": False}, {"format": "json"}, {"reasoning_budget": 5}],
    ids=["stream", "whole", "grammar", "budget"],
)


@VARIANTS
def test_a_chat_that_fits_with_its_answer_is_kept(model, prompts, fields):
    assert ask_ollama(model, chat_leaving(model, len(ANSWER) + 1), **fields) == (ANSWER, "stop", 0)
    assert len(prompts) == 1
    assert "#0#" in prompts[0]


@VARIANTS
@pytest.mark.parametrize("free_tokens", [1, 50])
def test_an_answer_that_outgrows_the_context_is_completed(model, prompts, fields, free_tokens):
    text, reason, dropped = ask_ollama(model, chat_leaving(model, free_tokens), **fields)
    assert (text, reason) == (ANSWER, "stop")
    assert "#0#" in prompts[0]
    assert [number for number in range(15) if f"#{number}#" in prompts[-1]] == list(range(dropped, 15))
    assert dropped > 0


@pytest.mark.parametrize("stream", [False, True])
def test_the_users_limits_end_an_answer_without_truncation(model, prompts, stream):
    messages = chat_leaving(model, 50)
    assert ask_ollama(model, messages, stream=stream, options={"num_predict": 50}) == (ANSWER[:50], "length", 0)
    assert ask_ollama(model, messages, stream=stream, truncate=False) == (ANSWER[:50], "length", 0)
    assert ask_ollama(model, messages, stream=stream, options={"stop": ["0"]}) == ('{"text": "', "stop", 0)


@pytest.mark.parametrize("stream", [False, True])
def test_a_limit_counts_the_tokens_before_and_after_a_truncation(model, prompts, stream):
    text, reason, _ = ask_ollama(model, chat_leaving(model, 50), stream=stream, options={"num_predict": 70})
    assert (text, reason) == (ANSWER[:70], "length")


@pytest.mark.parametrize("fields", [{}, {"json_schema": {"type": "object"}}], ids=["text", "grammar"])
def test_the_web_ui_learns_of_a_late_truncation(model, prompts, fields):
    response = post(model, "/dsdp/chat", messages=chat_leaving(model, 50), truncation="auto", **fields)
    first, last = (each["context"] for each in events(response) if "context" in each)
    assert (first["left_out"], first["used"]) == (0, CONTEXT_TOKENS - 50)
    assert [number for number in range(15) if f"#{number}#" in prompts[-1]] == list(range(last["left_out"], 15))
    assert last["used"] <= CONTEXT_TOKENS * 3 / 4


def tool_loop(rounds, size=200):
    messages = [{"role": "system", "content": "Be careful."}, {"role": "user", "content": "Find the leak."}]
    for number in range(rounds):
        call = {"id": f"call{number}", "function": {"name": "read", "arguments": {"path": f"file{number}."}}}
        messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
        messages.append({"role": "tool", "tool_call_id": call["id"], "content": f"result{number}:" + "~" * size})
    return messages


def test_a_long_tool_loop_keeps_the_task_and_the_latest_calls(model, prompts):
    messages = tool_loop(40)
    messages.insert(6, {"role": "user", "content": "Skip the tests."})
    text, _, dropped = ask_ollama(model, messages)
    (prompt,) = prompts
    assert text == ANSWER
    assert all(part in prompt for part in ("Be careful.", "Find the leak.", "Skip the tests."))
    for mark in ("file{}.", "result{}:"):
        assert [number for number in range(40) if mark.format(number) in prompt] == list(range(dropped // 2, 40))


def test_a_last_result_that_cannot_fit_is_rejected(model):
    response = post(model, "/api/chat", messages=tool_loop(3, CONTEXT_TOKENS))
    assert response.status_code == 400
    assert "prompt is too long" in response.text


def count_tokens(messages):
    return sum(20 + len(message["content"]) for message in messages)


def test_the_cut_in_a_tool_loop_rarely_moves():
    kept = [truncate(tool_loop(rounds), count_tokens, 3000, 3000, 4000) for rounds in range(20, 80)]
    assert all(count_tokens(messages) <= 3000 for messages in kept)
    assert len({messages[3]["content"] for messages in kept}) <= 60 / 5


def lines(name, count):
    return "".join(f"{name}{number:04} = compute(item)\n" for number in range(count))


def infill(model, before, after, chunks):
    extra = [{"filename": f"file{number}.py", "text": lines("other", 32)} for number in range(chunks)]
    fields = {"input_prefix": lines("before", before), "input_suffix": lines("after", after), "input_extra": extra}
    reply = post(model, "/infill", **fields).raise_for_status().json()
    assert reply["content"] == ANSWER
    return reply["truncated"]


def test_an_infill_that_fits_is_kept(model, prompts):
    assert not infill(model, 70, 30, 1)
    assert all(part in prompts[0] for part in ("file0.py", lines("before", 70), lines("after", 30)))
    assert len(prompts[0]) > CONTEXT_TOKENS * 3 / 4


def test_an_infill_loses_its_oldest_chunks_first(model, prompts):
    assert infill(model, 10, 5, 16)
    assert [number for number in range(16) if f"file{number}.py" in prompts[0]] == [13, 14, 15]
    assert lines("before", 10) in prompts[0]


def test_an_infill_then_loses_the_lines_farthest_from_the_cursor(model, prompts):
    assert infill(model, 256, 64, 16)
    before, _, after = prompts[0].removeprefix("<|fim_prefix|>").partition("<|fim_suffix|>")
    assert before.startswith("before") and lines("before", 256).endswith(before)
    assert lines("after", 64).startswith(after.removesuffix("<|fim_middle|>"))
    assert len(before) > 2 * len(after) > CONTEXT_TOKENS / 4


def test_ollamas_infill_is_truncated_unless_that_is_off(model, prompts):
    body = {"prompt": lines("before", 256), "suffix": "end", "stream": False}
    assert post(model, "/api/generate", **body).json()["response"] == ANSWER
    assert post(model, "/api/generate", **body, truncate=False).status_code == 400


@given(
    st.text("a\n", max_size=900),
    st.text("b\n", max_size=900),
    st.lists(st.text("c", max_size=99)),
    st.integers(64, 500),
)
def test_a_truncated_infill_fits_and_surrounds_the_cursor(prefix, suffix, chunks, limit):
    def fits(before, rest):
        return len(before) + len(rest.suffix) + sum(len(text) for _, text in rest.files) <= limit

    whole = Infill(suffix, tuple(("name", text) for text in chunks))
    before, rest, dropped = truncate_infill(prefix, whole, fits)
    assert fits(before, rest)
    assert prefix.endswith(before) and suffix.startswith(rest.suffix)
    assert (bool(before), bool(rest.suffix)) == (bool(prefix), bool(suffix))
    assert ((before, rest) == (prefix, whole)) == fits(prefix, whole) == (dropped == 0)

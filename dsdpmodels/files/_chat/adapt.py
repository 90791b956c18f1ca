"""Adapters: each rewrites one feature of a normalized conversation, for templates that lack it. None drops text."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import groupby, takewhile
from typing import Any

from .normalize import Message, Tool, calls_of

Messages = Sequence[Message]
Adapter = Callable[[Messages], Iterator[Message]]

SHORT_ID_LENGTH = 9
"""Mistral's templates accept no other length."""
TAGS = ("<tool_call>", "<tool_response>", "<system-reminder>")
"""The markup that adapters write, along with its closing tags."""
FILLER = "..."
"""Content of an assistant message that only keeps the roles alternating. Some templates refuse an empty one."""


def adapt(messages: Messages, adapters: Collection[Adapter]) -> list[Message]:
    """Apply the adapters in the order of `PIPELINE`."""
    for adapter in sorted(adapters, key=PIPELINE.index):
        messages = list(adapter(messages))
    return list(messages)


def join(*contents: Any) -> Any:
    """Join message contents as paragraphs. Callers of the Python API may pass lists of parts."""
    if all(isinstance(content, str) for content in contents):
        return "\n\n".join(filter(None, contents))
    return [part for content in contents if content for part in _parts(content)]


def _parts(content: Any) -> Any:
    return [{"type": "text", "text": content}] if isinstance(content, str) else content


def _user(content: Any = "") -> Message:
    return {"role": "user", "content": content}


def _without(message: Message, key: str) -> dict[str, Any]:
    return {name: value for name, value in message.items() if name != key}


def _merge(messages: Messages) -> Message:
    merged = {key: value for message in messages for key, value in message.items()}
    for key in merged.keys() & {"content", "reasoning_content"}:
        merged[key] = join(*(message.get(key, "") for message in messages))
    return merged


# ---------------------------------------------------------------- system messages


def leading_system_count(messages: Messages) -> int:
    return sum(1 for _ in takewhile(lambda message: message["role"] == "system", messages))


def with_tool_list(messages: Messages, tools: Sequence[Tool]) -> list[Message]:
    """List the tools in the system prompt."""
    listed = "\n".join(json.dumps(tool.get("function", tool), ensure_ascii=False) for tool in tools)
    text = f'You can call these functions, as <tool_call>{{"name": ..., "arguments": {{...}}}}</tool_call>:\n{listed}'
    count = leading_system_count(messages)
    return [_merge([*messages[:count], {"role": "system", "content": text}]), *messages[count:]]


def merge_leading_system(messages: Messages) -> Iterator[Message]:
    if count := leading_system_count(messages):
        yield _merge(messages[:count])
    yield from messages[count:]


def late_system_as_user(messages: Messages) -> Iterator[Message]:
    """Keep a late system message in its position, with the tags that coding agents use for such notes."""
    count = leading_system_count(messages)
    for index, message in enumerate(messages):
        late = index >= count and message["role"] == "system"
        yield _user(f"<system-reminder>\n{message['content']}\n</system-reminder>") if late else message


def system_into_first_user(messages: Messages) -> Iterator[Message]:
    if count := leading_system_count(messages):
        count += count < len(messages) and messages[count]["role"] == "user"
        yield {**_merge(messages[:count]), "role": "user"}
    yield from messages[count:]


def system_into_last_user(messages: Messages) -> Iterator[Message]:
    """Mistral Nemo's template puts the system prompt there itself, but loses it when another message follows."""
    count = leading_system_count(messages)
    last = max((index for index, message in enumerate(messages) if message["role"] == "user"), default=None)
    if last is not None:
        messages = [*messages[count:last], _merge([*messages[:count], messages[last]]), *messages[last + 1 :]]
    yield from messages


def lone_system_as_user(messages: Messages) -> Iterator[Message]:
    yield from system_into_first_user(messages) if leading_system_count(messages) == len(messages) else messages


# ---------------------------------------------------------------- the order of roles


def drop_empty_answers(messages: Messages) -> Iterator[Message]:
    return (each for each in messages if each["role"] != "assistant" or each["content"] or calls_of(each))


def merge_repeated_roles(messages: Messages) -> Iterator[Message]:
    runs: list[list[Message]] = []
    for message in messages:
        if runs and message["role"] == runs[-1][-1]["role"] != "tool" and not calls_of(runs[-1][-1]):
            runs[-1].append(message)
        else:
            runs.append([message])
    return map(_merge, runs)


def start_with_user(messages: Messages) -> Iterator[Message]:
    count = leading_system_count(messages)
    yield from messages[:count]
    if count < len(messages) and messages[count]["role"] in ("assistant", "tool"):
        yield _user()
    yield from messages[count:]


def answer_before_user(messages: Messages) -> Iterator[Message]:
    """Close a round of tool calls that the user interrupts."""
    in_round = False
    for message in messages:
        if in_round and message["role"] == "user":
            yield {"role": "assistant", "content": FILLER}
        in_round = message["role"] == "tool" or bool(calls_of(message))
        yield message


# ---------------------------------------------------------------- tool calls and results


def calls_as_text(messages: Messages) -> Iterator[Message]:
    for message in messages:
        if calls := calls_of(message):
            written = (json.dumps(call["function"], ensure_ascii=False) for call in calls)
            text = "\n".join(f"<tool_call>\n{call}\n</tool_call>" for call in written)
            content = message["content"]
            # A model imitates its history, so adding to its own line breaks would make them grow with each call.
            separated = isinstance(content, str) and content.endswith("\n")
            content = content + text if separated else join(content, text)
            message = {**_without(message, "tool_calls"), "content": content}
        yield message


def _result_as_text(message: Message) -> Message:
    return _user(f"<tool_response>\n{message['content']}\n</tool_response>")


def results_as_text(messages: Messages) -> Iterator[Message]:
    for is_result, run in groupby(messages, lambda message: message["role"] == "tool"):
        group = list(run)
        yield from [_merge(list(map(_result_as_text, group)))] if is_result else group


def orphan_results_as_text(messages: Messages) -> Iterator[Message]:
    """An orphan is a result whose call is not in the conversation."""
    unanswered = 0
    for message in messages:
        unanswered = unanswered - 1 if message["role"] == "tool" else len(calls_of(message))
        yield _result_as_text(message) if unanswered < 0 else message


def split_parallel_calls(messages: Messages) -> Iterator[Message]:
    """Give each call a message of its own, followed by its result."""
    pending: list[Message] = []
    for message in messages:
        if message["role"] == "tool":
            yield message
            if pending:
                yield pending.pop()
            continue
        yield from reversed(pending)
        calls = calls_of(message)
        yield {**message, "tool_calls": calls[:1]} if calls else message
        pending = [{"role": "assistant", "content": "", "tool_calls": [call]} for call in calls[:0:-1]]
    yield from reversed(pending)


def split_call_text(messages: Messages, separator: Messages = ()) -> Iterator[Message]:
    """Move the text that accompanies calls into a message before them."""
    for message in messages:
        if calls_of(message) and message["content"]:
            yield from ({"role": "assistant", "content": message["content"]}, *separator)
            message = {**message, "content": ""}
        yield message


def split_call_text_alternating(messages: Messages) -> Iterator[Message]:
    return split_call_text(messages, [_user()])


def split_past_call_text(messages: Messages) -> Iterator[Message]:
    """gpt-oss's template takes such text for reasoning, which it drops once an answer follows."""
    answers = (index for index, each in enumerate(messages) if each["role"] == "assistant" and not calls_of(each))
    last = max(answers, default=0)
    yield from split_call_text(messages[:last])
    yield from messages[last:]


def merge_call_reasoning(messages: Messages) -> Iterator[Message]:
    """For templates that take text or reasoning with a call, but not both."""
    for message in messages:
        if calls_of(message) and message["content"] and (reasoning := message.get("reasoning_content")):
            message = {**_without(message, "reasoning_content"), "content": join(reasoning, message["content"])}
        yield message


def shorten_ids(messages: Messages) -> Iterator[Message]:
    def short(call_id: str) -> str:
        if len(call_id) == SHORT_ID_LENGTH and call_id.isascii() and call_id.isalnum():
            return call_id
        return hashlib.sha256(call_id.encode("utf-8", "surrogatepass")).hexdigest()[:SHORT_ID_LENGTH]

    for message in messages:
        if calls := calls_of(message):
            message = {**message, "tool_calls": [{**call, "id": short(call.get("id") or "")} for call in calls]}
        elif message.get("tool_call_id") is not None:
            message = {**message, "tool_call_id": short(message["tool_call_id"])}
        yield message


def _map_arguments(messages: Messages, convert: Callable[[Any], Any]) -> Iterator[Message]:
    for message in messages:
        calls = [
            {**call, "function": {**call["function"], "arguments": convert(call["function"]["arguments"])}}
            for call in calls_of(message)
        ]
        yield {**message, "tool_calls": calls} if calls else message


def arguments_as_objects(messages: Messages) -> Iterator[Message]:
    """Wrap the arguments of a malformed call."""
    return _map_arguments(messages, lambda value: value if isinstance(value, Mapping) else {"arguments": value})


def arguments_as_json(messages: Messages) -> Iterator[Message]:
    return _map_arguments(
        messages, lambda value: value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    )


# ---------------------------------------------------------------- the types of fields


def null_call_content(messages: Messages) -> Iterator[Message]:
    return ({**each, "content": each["content"] or None} if calls_of(each) else each for each in messages)


def add_empty_reasoning(messages: Messages) -> Iterator[Message]:
    return ({"reasoning_content": "", **each} if each["role"] == "assistant" else each for each in messages)


def content_as_parts(messages: Messages) -> Iterator[Message]:
    return ({**each, "content": _parts(each["content"])} for each in messages)


PIPELINE: tuple[Adapter, ...] = (
    results_as_text, orphan_results_as_text, calls_as_text, late_system_as_user, drop_empty_answers,
    merge_leading_system, lone_system_as_user, system_into_first_user, start_with_user, merge_repeated_roles,
    answer_before_user, split_parallel_calls, split_call_text, split_call_text_alternating, split_past_call_text,
    system_into_last_user, merge_call_reasoning, shorten_ids, arguments_as_objects, arguments_as_json,
    null_call_content, add_empty_reasoning, content_as_parts,
)  # fmt: skip
"""An adapter comes before those that may have to handle its output."""

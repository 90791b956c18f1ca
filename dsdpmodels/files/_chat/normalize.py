"""The canonical form of a conversation, which does not depend on the template."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any

Message = Mapping[str, Any]
Tool = Mapping[str, Any]
CallIndex = tuple[int, int]
"""The index of a message, and of one of its tool calls."""

NO_RESULT = "[no result]"
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")


def calls_of(message: Message) -> Sequence[Mapping[str, Any]]:
    return message.get("tool_calls") or ()


def normalize(messages: Sequence[Message]) -> list[Message]:
    """Give each tool call an id, and put the results directly after their calls, in the order of the calls.

    Most templates write no ids, so only its position ties a result to a call. An unanswered call therefore gets a
    placeholder if another result would take its position.
    """
    messages = [_canonical(message) for message in messages]
    matches = match_results(messages)
    results = {call: messages[index] for index, call in matches.items()}
    others = [index for index in range(len(messages)) if index not in matches]
    serial, out = count(), list[Message]()
    for index, following in zip(others, [*others[1:], None]):
        calls: dict[str, Mapping[str, Any]] = {}
        for call in calls_of(messages[index]):
            call_id = call.get("id")
            while not call_id or call_id in calls:
                call_id = f"call{next(serial):05}"
            calls[call_id] = {**call, "id": call_id}
        out.append({**messages[index], "tool_calls": list(calls.values())} if calls else messages[index])
        answers = [results.get((index, number)) for number in range(len(calls))]
        orphan_follows = following is not None and messages[following]["role"] == "tool"
        while answers and answers[-1] is None and not orphan_follows:
            answers.pop()
        for call, answer in zip(calls.values(), answers):
            answer = answer or {"role": "tool", "content": NO_RESULT}
            out.append({**answer, "name": call["function"]["name"], "tool_call_id": call["id"]})
    return out


def _canonical(message: Message) -> Message:
    # Templates test for keys, so a null or an empty list of calls must be absent.
    out = {key: value for key, value in message.items() if value is not None and key not in REASONING_KEYS}
    if not calls_of(out):
        out.pop("tool_calls", None)
    if reasoning := next(filter(None, map(message.get, REASONING_KEYS)), None):
        out["reasoning_content"] = reasoning
    # Most templates copy any role into the prompt, so no probe can tell whether the model knows this one.
    if out["role"] == "developer":
        out["role"] = "system"
    out.setdefault("content", "")
    return out


def match_results(messages: Sequence[Message]) -> dict[int, CallIndex]:
    """Map the index of each tool result to its call: by id, else by the tool's name, else by position.

    A result with an unknown id matches nothing, unless the calls have no ids.
    """
    by_id: dict[str, deque[CallIndex]] = {}
    by_name: defaultdict[str | None, deque[CallIndex]] = defaultdict(deque)
    claims: list[tuple[int, int, deque[CallIndex]]] = []
    ids: defaultdict[str, deque[CallIndex]] = defaultdict(deque)
    for index, message in enumerate(messages):
        if calls := calls_of(message):
            ids, by_name = defaultdict(deque), defaultdict(deque)
            for number, call in enumerate(calls):
                by_name[call["function"]["name"]].append((index, number))
                by_name[None].append((index, number))
                if call.get("id"):
                    ids[call["id"]].append((index, number))
            by_id |= ids
        elif message["role"] == "tool":
            call_id, name = message.get("tool_call_id"), message.get("name")
            if call_id in by_id:
                claims.append((0, index, by_id[call_id]))
            elif not (call_id and ids):
                claims.append((1, index, by_name[name]) if name and name in by_name else (2, index, by_name[None]))
    matched: dict[CallIndex, int] = {}
    for _, index, candidates in sorted(claims):  # the strongest evidence first
        while candidates and candidates[0] in matched:
            candidates.popleft()
        if candidates:
            matched[candidates[0]] = index
    return {index: call for call, index in matched.items()}

"""Answers as ``/v1/messages`` has them: a message with a list of blocks, or the events in which it comes to be."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from typing import Any

from reference_nodes.http.api import Writer
from reference_nodes.http.forms import event
from reference_nodes.http.tools import Call, arguments_of
from reference_nodes.text.answer import Answer


class MessageWriter(Writer):
    """One answer."""

    thinks = True

    def __init__(self, answer: Answer) -> None:
        self._answer = answer
        self._id = f"msg_{os.urandom(12).hex()}"
        self._open = ""
        """type of the block that has begun"""
        self._index = 0

    def whole(self, text: str, calls: Sequence[Call], thought: str) -> dict[str, Any]:
        said = [{"type": "thinking", "thinking": thought, "signature": ""}] if thought else []
        said += [{"type": "text", "text": text}] if text or not (calls or said) else []
        return self._message([*said, *map(_use, calls)], self._ending(calls), self._usage())

    def begin(self) -> Iterator[bytes]:
        usage = {**self._usage(), "output_tokens": 0}
        nothing = {"stop_reason": None, "stop_sequence": None}
        yield _event("message_start", message=self._message([], nothing, usage))

    def waiting(self) -> bytes:
        return _event("ping")

    def think(self, text: str) -> Iterator[bytes]:
        yield from self._begin("thinking", thinking="", signature="")
        yield self._delta("thinking_delta", thinking=text)

    def more(self, text: str) -> Iterator[bytes]:
        yield from self._begin("text", text="")
        yield self._delta("text_delta", text=text)

    def end(self, calls: Sequence[Call]) -> Iterator[bytes]:
        yield from self._close()
        for call in calls:
            use = _use(call)
            yield from self._begin("tool_use", id=use["id"], name=use["name"], input={})
            yield self._delta("input_json_delta", partial_json=json.dumps(use["input"]))
            yield from self._close()
        yield _event("message_delta", delta=self._ending(calls), usage=self._usage())
        yield _event("message_stop")

    def _begin(self, kind: str, **fields: Any) -> Iterator[bytes]:
        if self._open != kind:
            yield from self._close()
            self._open = kind
            yield _event("content_block_start", index=self._index, content_block={"type": kind, **fields})

    def _delta(self, kind: str, **fields: str) -> bytes:
        return _event("content_block_delta", index=self._index, delta={"type": kind, **fields})

    def _close(self) -> Iterator[bytes]:
        if self._open:
            yield _event("content_block_stop", index=self._index)
            self._open, self._index = "", self._index + 1

    def _message(self, content: list[dict[str, Any]], ending: dict[str, Any], usage: dict[str, Any]) -> dict[str, Any]:
        head = {"id": self._id, "type": "message", "role": "assistant", "model": self._answer.target.name}
        return {**head, "content": content, **ending, "usage": usage}

    def _ending(self, calls: Sequence[Call]) -> dict[str, Any]:
        stop = self._answer.stop
        if self._answer.finish == "length":
            reason = "max_tokens"
        else:
            reason = "tool_use" if calls else "end_turn" if stop is None else "stop_sequence"
        return {"stop_reason": reason, "stop_sequence": stop if reason == "stop_sequence" else None}

    def _usage(self) -> dict[str, Any]:
        usage = self._answer.usage()
        return {
            "input_tokens": usage["prompt_tokens"],
            "cache_creation_input_tokens": 0,
            "cache_read_input_tokens": 0,
            "output_tokens": usage["completion_tokens"],
        }


class SilentWriter(MessageWriter):
    """An answer to ``max_tokens: 0``. The cluster says a token at least, which is not passed on."""

    def whole(self, text: str, calls: Sequence[Call], thought: str) -> dict[str, Any]:
        return self._message([], self._ending(()), self._usage())

    def _nothing(self, text: str) -> Iterator[bytes]:
        yield from ()

    think = more = _nothing

    def _ending(self, calls: Sequence[Call]) -> dict[str, Any]:
        return {"stop_reason": "max_tokens", "stop_sequence": None}

    def _usage(self) -> dict[str, Any]:
        return {**super()._usage(), "output_tokens": 0}


def _event(kind: str, **fields: Any) -> bytes:
    return event({"type": kind, **fields}, kind)


def _use(call: Call) -> dict[str, Any]:
    return {"type": "tool_use", "id": f"toolu_{os.urandom(12).hex()}", "name": call.name, "input": arguments_of(call)}

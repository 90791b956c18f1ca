"""Support ``n`` > 1 and lists of prompts: run one session per choice, and merge them into one response.

Each prompt is prefilled only once, because its sessions share its KV cache (clause V-20).
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any

import trio

from reference_nodes.http.base.asgi import EVENTS, Document, Sender
from reference_nodes.http.completion.chunks import DONE, event
from reference_nodes.text.prompt_logprobs import PromptScores
from reference_nodes.text.request import Request

MAX_CHOICES = 8
"""Maximum value of ``n``, and the number of a request's choices that run at once."""
MAX_PROMPTS = 1024
DATA = b"data: {"
"""Prefix of a server-sent event that carries a JSON object."""


class ChoiceSender(Sender):
    """The sender for one choice. Its writer sees a separate response; the output goes into the shared one."""

    def __init__(self, together: MergedResponse, number: int) -> None:
        super().__init__(together.sender)
        self._merged, self.choice = together, number
        self.headers = together.sender.headers

    async def whole(self, document: Document) -> None:
        assert isinstance(document, dict)
        self._merged.documents[self.choice] = document

    async def begin_events(self, *first: bytes, kind: bytes = EVENTS) -> None:
        async with self._merged.turn:
            if not self._merged.sender.begun:
                await self._merged.sender.begin_events(kind=kind)
        await self.more(*first)

    async def more(self, *parts: bytes) -> None:
        if numbered := [part for each in parts if (part := self._merged.numbered(each, self.choice))]:
            async with self._merged.turn:
                await self._merged.sender.more(*numbered)

    async def end(self, *parts: bytes) -> None:
        await self.more(*parts)


class MergedResponse:
    """State shared by all choices of one request, which has ``per_prompt`` choices for each prompt."""

    def __init__(self, sender: Sender, per_prompt: int = MAX_CHOICES) -> None:
        self._per_prompt = per_prompt
        self.sender, self.turn = sender, trio.Lock()
        self.documents: dict[int, dict[str, Any]] = {}
        self.last: dict[str, Any] | None = None
        """The usage chunk, if the stream has one."""
        self._completion_tokens = 0
        self._details: Counter[str] = Counter()
        self._prompt_tokens: dict[int, int] = {}
        self._cached: dict[int, int] = {}
        """Like ``_prompt_tokens``, by the index of the prompt."""
        self._id = ""

    def numbered(self, part: bytes, number: int) -> bytes:
        """Return an event with its choice's index, or empty bytes for an event that is sent once, after all."""
        if not part.startswith(DATA):
            return b"" if part == DONE else part
        document = json.loads(part[len(DATA) - 1 :])
        if not document["choices"]:
            self.last = document
            self.count(document["usage"], number)
            return b""
        return event(self.one_of_all(document, number))

    def one_of_all(self, document: dict[str, Any], number: int) -> dict[str, Any]:
        """Return a choice's document with the shared response id and the choice index ``number``."""
        self._id = self._id or document["id"]
        (choice,) = document["choices"]
        return {**document, "id": self._id, "choices": [{**choice, "index": number}]}

    def count(self, usage: Mapping[str, Any], number: int = 0) -> None:
        """Add one choice's usage. A prompt counts once, and as cached only where no choice had to prefill it."""
        prompt, cached = number // self._per_prompt, usage.get("prompt_tokens_details", {}).get("cached_tokens", 0)
        self._cached[prompt] = min(cached, self._cached.get(prompt, cached))
        self._prompt_tokens[prompt] = usage["prompt_tokens"]
        self._completion_tokens += usage["completion_tokens"]
        self._details.update(usage["completion_tokens_details"])

    @property
    def usage(self) -> dict[str, Any]:
        prompt_tokens = sum(self._prompt_tokens.values())
        return {
            "completion_tokens": self._completion_tokens,
            "prompt_tokens": prompt_tokens,
            "total_tokens": prompt_tokens + self._completion_tokens,
            "prompt_tokens_details": {"cached_tokens": sum(self._cached.values())},
            "completion_tokens_details": dict(self._details),
        }

    async def finish(self) -> None:
        """Send the merged response, or the end of the stream."""
        if self.sender.begun:
            usage = [] if self.last is None else [event({**self.last, "id": self._id, "usage": self.usage})]
            await self.sender.end(*usage, DONE)
            return
        found = [self.one_of_all(document, index) for index, document in sorted(self.documents.items())]
        for index, document in self.documents.items():
            self.count(document["usage"], index)
        choices = [choice for document in found for choice in document["choices"]]
        await self.sender.whole({**found[0], "choices": choices, "usage": self.usage})


class ListResponse(MergedResponse):
    """llama-server's format: an array of whole responses, or interleaved events, each with its ``index``."""

    def numbered(self, part: bytes, number: int) -> bytes:
        return event({**json.loads(part[len(DATA) - 1 :]), "index": number})

    async def finish(self) -> None:
        if self.sender.begun:
            await self.sender.end()
        else:
            await self.sender.whole([{**each, "index": index} for index, each in sorted(self.documents.items())])


async def generate_choices(
    answer: Callable[[Request, Sender], Awaitable[None]], request: Request, merged: MergedResponse
) -> None:
    """Call ``answer`` concurrently for each choice. The first error cancels all of them and is raised.

    Choices are numbered prompt by prompt. Each prompt gets the seeds that it would get in a request of its own.
    """
    faults: list[Exception] = []
    prompts = request.prompts or (request.prompt,)
    # The scores are created lazily, so that they are freed after their prompt's last choice.
    scored = ((prompt, PromptScores()) for prompt in prompts)
    pending = enumerate((prompt, scores, sample) for prompt, scores in scored for sample in range(request.count))

    async def run_choices() -> None:
        try:
            for index, (prompt, scores, sample) in pending:
                seed = None if request.seed is None else (request.seed + sample) % (1 << 64)
                one = replace(request, prompt=prompt, prompts=(), seed=seed, count=1, prompt_scores=scores)
                await answer(one, ChoiceSender(merged, index))
        except Exception as error:
            faults.append(error)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for _ in range(min(len(prompts) * request.count, MAX_CHOICES)):
            nursery.start_soon(run_choices)
    if faults:
        raise faults[0]
    await merged.finish()

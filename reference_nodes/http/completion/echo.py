"""``echo`` in ``/v1/completions``: the prompt's text and logprobs, which precede the completion's."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from dsdproto.wire.logprobs import Logprob
from reference_nodes.http.base.errors import invalid
from reference_nodes.http.completion.multiple_choices import MAX_CHOICES
from reference_nodes.http.parsers.logprobs import completion_logprobs
from reference_nodes.text.request import Request
from reference_nodes.text.response.session_stream import ScoredToken
from reference_nodes.text.response.stream import ResponseStream
from reference_nodes.text.vocabulary import Vocabulary

MAX_ECHO_ENTRIES = 1 << 20
"""Maximum prompt logprobs that a request holds in memory. Each takes up to about 350 bytes."""
LARGE_ECHO_ENTRIES = 1 << 16
"""Requests with more take turns."""
ENTRIES_PER_TOKEN = 3
"""What a token's own logprob, text and offset take, compared with one alternative."""


class Echo(NamedTuple):
    """A prompt as the start of a choice."""

    text: str
    logprobs: dict[str, Any] | None

    def join(self, logprobs: dict[str, Any] | None) -> dict[str, Any] | None:
        """Return the prompt's logprobs, followed by those of the completion."""
        if self.logprobs is None or logprobs is None:
            return None
        return {name: values and values + (logprobs[name] or []) for name, values in self.logprobs.items()}


def num_echoed_logprobs(request: Request, prompt_lengths: Sequence[int]) -> int:
    """Return how many prompt logprobs a request holds at once. Raises :class:`ApiError` if they are too many."""
    if not request.echo or request.logprobs is None:
        return 0
    choices = sorted([*prompt_lengths] * request.count)
    held = sum(choices[-MAX_CHOICES:] if request.stream else choices)  # A stream forgets the choices that it has sent.
    num_entries = held * (ENTRIES_PER_TOKEN + request.logprobs)
    if num_entries > MAX_ECHO_ENTRIES:
        limit = MAX_ECHO_ENTRIES // (ENTRIES_PER_TOKEN + request.logprobs)
        advice = "Ask for fewer alternatives, or send fewer prompts or choices per request."
        text = f"of {request.logprobs} allows {limit} echoed tokens at once, and this request has {held}. {advice}"
        raise invalid("logprobs", text, "too_large")
    return num_entries


def echo_of(answer: ResponseStream, request: Request) -> Echo:
    """Format a response's prompt. Its first token has no logprob, because nothing precedes it."""
    vocabulary, tokens = answer.target.vocabulary, answer.session.contract.prompt
    text, offsets = _text_and_offsets(vocabulary, tokens, request.prompt)
    if answer.prompt_logprobs is None:
        return Echo(text, None)
    scored = list(map(ScoredToken, offsets, tokens, [Logprob(0), *answer.prompt_logprobs]))
    logprobs = completion_logprobs(scored, vocabulary)
    logprobs["token_logprobs"][0] = None
    if request.logprobs:
        logprobs["top_logprobs"] = [None, *(logprobs["top_logprobs"] or [])[1:]]
    return Echo(text, logprobs)


def _text_and_offsets(
    vocabulary: Vocabulary, tokens: Sequence[int], prompt: str | Sequence[int]
) -> tuple[str, list[int]]:
    """Return the prompt's text, and each token's character offset in it."""
    stream, specials = vocabulary.stream(), vocabulary.specials
    pieces, offsets, length = [], [], 0
    for token in tokens:
        if token in specials:
            piece = vocabulary.bytes_of(token).decode(errors="replace")
            if isinstance(prompt, str) and not prompt.startswith(piece, length):
                piece = ""  # The tokenizer has added it.
        else:
            piece = stream.push([token])
        pieces.append(piece)
        offsets.append(length)
        length += len(piece)
    text = prompt if isinstance(prompt, str) else "".join(pieces) + stream.finish()
    return text, [min(offset, len(text)) for offset in offsets]

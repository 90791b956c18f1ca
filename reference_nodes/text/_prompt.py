"""Build a request's prompt tokens, count them, and truncate conversations that exceed the context. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from math import inf
from typing import NamedTuple

from dsdpmodels.files._context import context_advice
from dsdpmodels.files.tokens import TooLong
from reference_nodes.errors import UsageError
from reference_nodes.text._continuation import continue_prompt, with_typed_output
from reference_nodes.text._infill import infill_prompt
from reference_nodes.text._truncation import truncate
from reference_nodes.text.calls import told
from reference_nodes.text.catalogue import Target
from reference_nodes.text.errors import RequestError
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.request import Message, Request, Tool

TOO_LONG = "context_length_exceeded"
ANSWER_SHARE = 4
"""Truncation reserves 1/N of the context for the response, or ``max_tokens`` if that is smaller."""


class Fitted(NamedTuple):
    """A prompt that fits in the target's context."""

    tokens: list[int]
    left_out: int
    """Number of messages that were dropped to make it fit."""


def prompt_of(target: Target, request: Request) -> list[int]:
    """Return the prompt's token IDs. Raises :class:`RequestError` if the target cannot accept the prompt."""
    return fitted(target, request).tokens


def fitted(target: Target, request: Request) -> Fitted:
    """Build the prompt. If the request allows, drop old turns to leave room for a response. Raises RequestError."""
    prompt = _fit(target, request)
    if request.prefix is None:
        return prompt
    if request.shape is not None or request.calls.binds:
        param = "tools" if request.shape is None else request.shape.param
        text = f"`{param}` constrains a whole response, so it cannot be used to continue one. Regenerate it instead."
        raise RequestError(text, param=param, code="unsupported_value")
    extend = partial(continue_prompt, target.vocabulary, prefix=request.prefix, most=target.max_context)
    try:
        prompt = _fit(target, request, max(len(extend(prompt.tokens)) - len(prompt.tokens), 0))
    except (TooLong, RequestError) as error:
        if isinstance(error, RequestError) and error.code != TOO_LONG:
            raise
        context = f"the {target.max_context}-token context of {target.name}"
        text = f"Cannot continue: the prompt and the response so far fill {context}."
        raise RequestError(text, param="messages", code=TOO_LONG) from error
    return Fitted(extend(prompt.tokens), prompt.left_out)


def _fit(target: Target, request: Request, appended: int = 0) -> Fitted:
    """Build the prompt without the response prefix, leaving room for its ``appended`` tokens."""
    grid_limit = target.max_context - target.max_context // ANSWER_SHARE
    shortened = replace(target, max_context=target.max_context - appended)
    reserved = shortened.max_context // ANSWER_SHARE
    limit = shortened.max_context - min(request.max_tokens or reserved, reserved)
    try:
        tokens = _encode(shortened, request)
        if len(tokens) <= limit or not request.truncate:
            return Fitted(tokens, 0)
    except RequestError as error:
        if not (request.truncate and error.code == TOO_LONG):
            raise

    def count_tokens(messages: Sequence[Message]) -> float:
        try:
            return len(_encode(target, replace(request, messages=tuple(messages))))
        except RequestError:
            return inf

    kept = tuple(truncate(request.messages, count_tokens, limit, grid_limit, shortened.max_context))
    return Fitted(_encode(shortened, replace(request, messages=kept)), len(request.messages) - len(kept))


def length_of(target: Target, request: Request) -> int:
    """Count a conversation's tokens, even if it exceeds the context. Raises :class:`RequestError`."""
    try:
        return len(_encode(target, request))
    except RequestError as error:
        if error.code != TOO_LONG:
            raise
    with _as_request_error(target, "messages"):
        return target.vocabulary.count_chat(*_conversation(target, request), request.variables)


def _encode(target: Target, request: Request) -> list[int]:
    vocabulary, most = target.vocabulary, target.max_context
    field = "messages" if request.messages else "prompt"
    if len(request.messages) + len(request.tools) > most:  # Every template writes at least one token for each.
        raise _too_long(target, None, field)
    with _as_request_error(target, field):
        if request.messages:
            prompt = vocabulary.encode_chat(*_conversation(target, request), request.variables, most)
        elif isinstance(request.prompt, str) and request.infill is not None:
            prompt = infill_prompt(vocabulary, request.prompt, request.infill, most)
        elif isinstance(request.prompt, str):
            prompt = vocabulary.encode(Prompt(request.prompt, raw=True), most)
        else:
            prompt = list(request.prompt)
    if not prompt:
        raise RequestError("The prompt is empty.", param=field, code="empty_prompt")
    if max(prompt) >= vocabulary.size:
        raise RequestError(f"{max(prompt)} is not a token of {target.name}.", param=field, code="invalid_value")
    if len(prompt) >= most:
        raise _too_long(target, len(prompt), field)
    return prompt


def _conversation(target: Target, request: Request) -> tuple[Sequence[Message], Sequence[Tool]]:
    conversation = target.vocabulary.modelfile.conversation(request.messages)
    messages = [with_typed_output(target.vocabulary, message) for message in conversation]
    if request.tools and not target.vocabulary.takes_tools:
        return told(messages, request.tools, request.calls.demanded), ()
    return messages, request.tools


@contextmanager
def _as_request_error(target: Target, field: str) -> Iterator[None]:
    """Convert any error from the tokenizer or the chat template to a :class:`RequestError`."""
    try:
        yield
    except RequestError:
        raise
    except UsageError as error:
        raise RequestError(f"{str(error).capitalize()}.", code="empty_prompt") from error
    except TooLong as error:
        raise _too_long(target, None, field) from error
    except Exception as error:
        # A chat template is a program by the model's author, and raises its own error messages.
        why = str(error).removeprefix(f"{target.vocabulary.files.path}: ")
        raise RequestError(f"{target.name} does not accept these messages: {why}.", param="messages") from error


def _too_long(target: Target, tokens: int | None, field: str) -> RequestError:
    """Return the error for a prompt that exceeds the context. `tokens` is None if counting stopped early."""
    most = target.max_context
    held = f"the context of {target.name} holds {most}, including the response"
    text = f"The prompt has {tokens or f'over {most}'} tokens; {held}."
    return RequestError(
        f"{text} {context_advice(target.vocabulary.files.path, most, tokens)}", param=field, code=TOO_LONG
    )

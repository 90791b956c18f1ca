"""Check that a chat fits the model's context, and report how much of the context it uses."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial

from dsdpmodels.files.tokens import TooLong
from reference_nodes.text._lanes import in_lane, lane_for, size_of_request
from reference_nodes.text._prompt import TOO_LONG, fitted
from reference_nodes.text.catalogue import Target
from reference_nodes.text.errors import RequestError
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.request import Request
from reference_nodes.text.thoughts import is_thinking
from reference_nodes.text.vocabulary import Vocabulary


async def fit(target: Target, request: Request, begun: str, thought: str = "") -> tuple[Request, dict[str, int]]:
    """Return a request that continues from reasoning ``thought`` and text ``begun``, and its ``context`` event.

    Raises :class:`RequestError`; its ``param`` is ``truncation`` for a chat that would fit without its oldest turns.
    """
    lane = lane_for(size_of_request(request) + len(begun) + len(thought))
    return await in_lane(lane, partial(_fit_or_advise, target, request, begun, thought))


def _fit_or_advise(target: Target, request: Request, begun: str, thought: str) -> tuple[Request, dict[str, int]]:
    try:
        return _fit(target, request, begun, thought)
    except RequestError as error:
        if error.code == TOO_LONG and not request.truncate:
            with suppress(RequestError):
                _fit(target, replace(request, truncate=True), begun, thought)
                error.param = "truncation"
        raise


def _fit(target: Target, request: Request, begun: str, thought: str) -> tuple[Request, dict[str, int]]:
    prompt, left_out = fitted(target, request)  # the prompt's tokens, and the number of old messages that were dropped
    if said := _response_prefix(target.vocabulary, prompt, thought, begun):
        prompt, left_out = _prompt_with_prefix(target, request, said)
        request = replace(request, messages=(), tools=(), prompt=tuple(prompt), thoughts="auto" if begun else "begun")
    return request, {"size": target.max_context, "used": len(prompt), "left_out": left_out}


def _response_prefix(vocabulary: Vocabulary, prompt: list[int], thought: str, text: str) -> str:
    """Rebuild a partial response with the model's reasoning tags. Without ``text``, the reasoning is left open."""
    if not (thought or text) or (opened := is_thinking(vocabulary, prompt)) is None:
        return text
    form = vocabulary.dialect.thought
    assert form is not None
    said = ("" if opened or not thought else form.begin) + thought
    if text and (said or opened):
        said += form.end + (form.opener or "\n\n")
    return said + ("".join(form.words[:1]) + text if text else "")


def _prompt_with_prefix(target: Target, request: Request, begun: str) -> tuple[list[int], int]:
    """Return the prompt's tokens followed by those of ``begun``, and the number of messages dropped to make room."""
    vocabulary, most = target.vocabulary, target.max_context
    try:
        vocabulary.encode(Prompt(begun, raw=True), most)  # stops early if the text is too long
        more = vocabulary.encode_more(begun)
        prompt, left_out = fitted(target, request, len(more))
    except (TooLong, RequestError) as error:
        if isinstance(error, RequestError) and error.code != TOO_LONG:
            raise
        why = f"Cannot continue: the prompt and the response so far fill the {most}-token context of {target.name}."
        raise RequestError(why, param="begun", code=TOO_LONG) from error
    return prompt + more, left_out

"""Check that a chat fits the model's context, and report how much of the context it uses."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial

from reference_nodes.request_error import RequestError
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.build import TOO_LONG, FittedPrompt, build_prompt
from reference_nodes.text.request import Request, ResponsePrefix
from reference_nodes.text.thread_pools import pool_for, run_in_pool, size_of_request


async def fit(target: Target, request: Request, begun: str, thought: str = "") -> tuple[Request, dict[str, int]]:
    """Return a request that continues from reasoning ``thought`` and text ``begun``, and its ``context`` event.

    Raises :class:`RequestError`; its ``param`` is ``truncation`` for a chat that would fit without its oldest turns.
    """
    if begun or thought:
        request = replace(request, prefix=ResponsePrefix(begun, thought))
    prompt = await run_in_pool(pool_for(size_of_request(request)), partial(_fit_or_advise, target, request))
    return request, {"size": target.max_context, "used": len(prompt.tokens), "left_out": prompt.left_out}


def _fit_or_advise(target: Target, request: Request) -> FittedPrompt:
    try:
        return build_prompt(target, request)
    except RequestError as error:
        if error.code == TOO_LONG and not request.truncate:
            with suppress(RequestError):
                build_prompt(target, replace(request, truncate=True))
                error.param = "truncation"
        raise

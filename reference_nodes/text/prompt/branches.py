"""Find where later prompts are likely to branch off a chat, so that verifiers keep a checkpoint there (clause CP-3)."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from dsdproto.prefix import common_prefix_length
from dsdproto.registry import STATE_BLOCK
from reference_nodes.request_error import RequestError
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.build import build_prompt
from reference_nodes.text.request import Request

MIN_PROMPT_TOKENS = 4 * STATE_BLOCK
"""A shorter prompt is not worth rendering again."""
SYSTEM_ROLES = ("system", "developer")


def branch_points(target: Target, request: Request, prompt: tuple[int, ...], left_out: int = 0) -> tuple[int, ...]:
    """Return the number of tokens before the first turn and before the last user turn.

    Templates put the system prompt and tools anywhere, even into the first turn. So each turn is replaced by another,
    to see where the tokens then differ.

    :param left_out: number of oldest messages that were dropped to fit the context.
    """
    if len(prompt) < MIN_PROMPT_TOKENS or not request.messages:
        return ()
    first = next((at for at, each in enumerate(request.messages) if each["role"] not in SYSTEM_ROLES), 0)
    messages = request.messages[:first] + request.messages[first + left_out :]
    last = max((at for at, each in enumerate(messages) if each["role"] == "user"), default=first)
    points = set()
    for turn in {first, last}:
        other = replace(request, messages=(*messages[:turn], {"role": "user", "content": "?"}), prefix=None)
        with suppress(RequestError):
            points.add(common_prefix_length(tuple(build_prompt(target, replace(other, truncate=False)).tokens), prompt))
    # A short first point stays, so that the last is not mistaken for the end of a system prompt.
    return tuple(sorted(points)) if max(points, default=0) >= STATE_BLOCK else ()

"""Choose where to truncate a chat that exceeds the context, so that later turns hit the prefix cache. No I/O.

Moving the truncation point invalidates the cached history, so its offset is rounded up to a multiple of a step size.
That size depends only on the start of the chat, so each request finds the same one without stored state, on any node.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from math import ceil, inf

from reference_nodes.text._images import images_in, num_image_tokens, without_images
from reference_nodes.text.request import Message

STEP_SHARE = 2 / 3
"""The step size, as a share of the history that fits."""
MIN_KEPT_SHARE = 1 / 6
"""Share of the history that fits which always stays. The step is halved where uneven turns would leave less."""
MESSAGE_OVERHEAD = 16
"""Characters that stand for the template's tokens around a message."""
CHARACTERS_PER_IMAGE_TOKEN = 4


def truncate(
    messages: Sequence[Message],
    count_tokens: Callable[[Sequence[Message]], float],
    limit: int,
    stable_limit: int,
    context: float = inf,
) -> Sequence[Message]:
    """Drop old turns of a chat that has over ``limit`` tokens. System messages stay, and the current turn if it fits.

    :param count_tokens: returns the length of a chat's prompt, or infinity if it exceeds the context.
    :param stable_limit: like ``limit``, but the same for all requests of a chat.
    :param context: the length that no prompt may reach. The current turn may take more than ``limit``.
    """
    non_system = [index for index, message in enumerate(messages) if message["role"] != "system"]
    # Cutting before a user message never separates a tool call from its result.
    cut_points = [index for index in non_system[1:] if messages[index]["role"] == "user"]
    if not cut_points:
        return messages
    cut = _aligned_cut_point(messages, cut_points, count_tokens, limit, stable_limit)
    turns = [index for before, index in pairwise(non_system) if _starts_turn(messages[before], messages[index])]
    current = turns[-1] if turns else 0
    if current < cut and count_tokens(_cut_at(messages, current)) < context:
        cut = current
    return _cut_at(messages, cut)


def _starts_turn(previous: Message, message: Message) -> bool:
    """Return whether a user speaks after a final answer. One who adds to a question or a tool result does not."""
    return message["role"] == "user" and previous["role"] == "assistant" and not previous.get("tool_calls")


def _aligned_cut_point(
    messages: Sequence[Message],
    cut_points: Sequence[int],
    count_tokens: Callable[[Sequence[Message]], float],
    limit: int,
    stable_limit: int,
) -> int:
    """Return the one of ``cut_points`` from which on the messages stay; the last if none is enough."""
    num_recent = _count_leading(cut_points[::-1], lambda cut: count_tokens(_cut_at(messages, cut)) <= limit)
    if num_recent <= 1:
        return cut_points[-1]
    # The step is in characters, so that dropped turns need no tokenizing. The chat's first overflow calibrates it.
    offsets = [0, *accumulate(map(_size, messages))]
    num_early = _count_leading(cut_points[:-1], lambda cut: count_tokens(messages[: cut + 1]) <= stable_limit)
    step = STEP_SHARE * offsets[cut_points[num_early]]
    positions = [0, *(offsets[cut] for cut in cut_points)]
    chosen = _round_up(positions, len(positions) - num_recent, step)
    return cut_points[chosen - 1]


def _round_up(positions: Sequence[int], first: int, step: float) -> int:
    """Return the lowest index from ``first`` whose position is the first at or after a multiple of the step."""
    latest = positions[-1] - MIN_KEPT_SHARE * (positions[-1] - positions[first])
    while True:
        multiple = ceil((positions[first - 1] + 1) / step) * step
        index = bisect_left(positions, multiple)
        if index < len(positions) and positions[index] <= latest:
            return index
        step /= 2


def _count_leading(cut_points: Sequence[int], fits: Callable[[int], bool]) -> int:
    """Return how many leading ``cut_points`` fit. The search is exponential, so its cost is bounded by the context."""
    end = 1
    while end <= len(cut_points) and fits(cut_points[end - 1]):
        end *= 2
    return bisect_left(cut_points, True, end // 2, min(end - 1, len(cut_points)), key=lambda cut: not fits(cut))


def _cut_at(messages: Sequence[Message], cut: int) -> list[Message]:
    return [*(message for message in messages[:cut] if message["role"] == "system"), *messages[cut:]]


def _size(message: Message) -> int:
    """Return the characters that dropping a message saves. Reasoning is excluded, since clients may stop sending it."""
    if message["role"] == "system":
        return 0
    text = sum(len(str(without_images(message).get(field) or "")) for field in ("content", "tool_calls"))
    return MESSAGE_OVERHEAD + text + CHARACTERS_PER_IMAGE_TOKEN * num_image_tokens(images_in([message]))

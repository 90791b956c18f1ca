"""Choose what to drop from a chat or a code completion request that exceeds the context. No I/O.

Moving a chat's truncation point invalidates the cached history, so its offset is rounded up to a multiple of a step.
The step depends only on the start of the chat, so each request finds the same one without stored state, on any node.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, pairwise
from math import ceil, inf

from reference_nodes.text.image_input import images_in, num_image_tokens, without_images
from reference_nodes.text.request import Infill, Message

STEP_SHARE = 2 / 3
"""The step size, as a share of the history that fits."""
MIN_KEPT_SHARE = 1 / 6
"""Share of the history that fits which always stays. The step is halved where uneven turns would leave less."""
MESSAGE_OVERHEAD = 16
"""Characters that stand for the template's tokens around a message."""
CHARACTERS_PER_IMAGE_TOKEN = 4
SYSTEM, TASK = ("system",), ("system", "user")
"""The roles whose messages stay when whole turns are dropped, and when the tool calls of one turn are."""
PREFIX_RATIO = 3
"""An infill keeps this much more text before the cursor than after it, as in llama-server."""
WINDOW_STEP = 16
"""Characters by which the text around the cursor grows in the search for the most that fits."""


def truncate(
    messages: Sequence[Message],
    count_tokens: Callable[[Sequence[Message]], float],
    limit: int,
    stable_limit: int,
    context: float = inf,
    make_room: bool = False,
) -> Sequence[Message]:
    """Drop old turns of a chat that has over ``limit`` tokens. System messages stay, and the current turn if it fits.

    A current turn that does not fit loses its oldest tool calls with their results, and only then its first questions.

    :param count_tokens: returns the length of a chat's prompt, or infinity if it exceeds the context.
    :param stable_limit: like ``limit``, but the same for all requests of a chat.
    :param context: the length that no prompt may reach. The current turn may take more than ``limit``.
    :param make_room: drop tool calls even from a current turn that fits, if it has over ``limit`` tokens.
    """
    align = partial(_aligned_cut_point, count_tokens=count_tokens, limit=limit, stable_limit=stable_limit)
    non_system = [index for index, message in enumerate(messages) if message["role"] != "system"]
    # Cutting before a user message never separates a tool call from its result.
    cut = align(messages, [index for index in non_system[1:] if messages[index]["role"] == "user"], SYSTEM)
    turns = [index for before, index in pairwise(non_system) if _starts_turn(messages[before], messages[index])]
    current = turns[-1] if turns else 0
    if cut < current:
        return _cut_at(messages, cut, SYSTEM)
    for start in dict.fromkeys((current, cut)):
        turn = _cut_at(messages, start, SYSTEM)
        if count_tokens(turn) >= (limit + 1 if make_room else context):
            steps = [index for index, message in enumerate(turn) if message["role"] == "assistant"]
            turn = _cut_at(turn, align(turn, steps[1:], TASK), TASK)
        if count_tokens(turn) < context:
            break
    return turn


def truncate_infill(prefix: str, infill: Infill, fits: Callable[[str, Infill], bool]) -> tuple[str, Infill, int]:
    """Drop the oldest chunks of other files, and then the text farthest from the cursor, until the request ``fits``.

    Returns the prefix, the rest of the request, and the number of chunks and lines that were dropped or cut.
    """
    files, suffix = infill.files, infill.suffix
    if fits(prefix, Infill(suffix)):
        count = _count_leading(range(1, len(files) + 1), lambda count: fits(prefix, Infill(suffix, files[-count:])))
        return prefix, Infill(suffix, files[len(files) - count :]), len(files) - count

    def window(size: int) -> tuple[str, Infill]:
        """Keep up to ``size`` characters after the cursor. Each side ends at a line break, if it has one."""
        before, after = prefix[max(len(prefix) - PREFIX_RATIO * size, 0) :], suffix[:size]
        if len(before) < len(prefix):
            before = before[before.find("\n", 0, -1) + 1 :]
        if len(after) < len(suffix):
            after = after[: after.rfind("\n") + 1] or after
        return before, Infill(after)

    sizes = range(WINDOW_STEP, max(len(prefix), len(suffix)) + WINDOW_STEP, WINDOW_STEP)
    before, after = window(WINDOW_STEP * max(_count_leading(sizes, lambda size: fits(*window(size))), 1))
    dropped = (prefix[: len(prefix) - len(before)], suffix[len(after.suffix) :])
    return before, after, len(files) + sum(len(text.splitlines()) for text in dropped)


def _starts_turn(previous: Message, message: Message) -> bool:
    """Return whether a user speaks after a final answer. One who adds to a question or a tool result does not."""
    return message["role"] == "user" and previous["role"] == "assistant" and not previous.get("tool_calls")


def _aligned_cut_point(
    messages: Sequence[Message],
    cut_points: Sequence[int],
    pinned: Sequence[str],
    count_tokens: Callable[[Sequence[Message]], float],
    limit: int,
    stable_limit: int,
) -> int:
    """Return the one of ``cut_points`` from which on the messages stay; the last if none is enough, or else 0.

    :param pinned: the roles whose messages stay in any case.
    """
    if not cut_points:
        return 0
    num_recent = _count_leading(cut_points[::-1], lambda cut: count_tokens(_cut_at(messages, cut, pinned)) <= limit)
    if num_recent <= 1:
        return cut_points[-1]
    # The step is in characters, so that dropped turns need no tokenizing. The chat's first overflow calibrates it.
    offsets = [0, *accumulate(0 if message["role"] in pinned else _size(message) for message in messages)]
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


def _cut_at(messages: Sequence[Message], cut: int, pinned: Sequence[str]) -> list[Message]:
    return [*(message for message in messages[:cut] if message["role"] in pinned), *messages[cut:]]


def _size(message: Message) -> int:
    """Return the characters that dropping a message saves. Reasoning is excluded, since clients may stop sending it."""
    text = sum(len(str(without_images(message).get(field) or "")) for field in ("content", "tool_calls"))
    return MESSAGE_OVERHEAD + text + CHARACTERS_PER_IMAGE_TOKEN * num_image_tokens(images_in([message]))

"""Build the prompt of a conversation that has encoded images. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import count
from typing import Any

from dsdpmodels.files._chat.images import slot
from dsdpmodels.files._chat.segments import Content, Output
from dsdpmodels.files.tokens import Text
from dsdproto.wire.messages import Image
from reference_nodes.text.image_input import Parts, images_in
from reference_nodes.text.request import Message, Tool


def image_prompt(
    tokenizer: Text, messages: Sequence[Message], tools: Sequence[Tool], variables: Mapping[str, Any], max_tokens: int
) -> tuple[list[int], tuple[Image, ...]]:
    """Return the prompt's tokens and the contract's images. Raises as :meth:`Text.encode_chat` does."""
    images = images_in(messages)
    spans = [slice(image.tiles[0].position, image.tiles[-1].span.stop) for image in images]
    delimiters = [(image.tokens[: span.start], image.tokens[span.stop :]) for image, span in zip(images, spans)]
    marker = images[0].marker
    text_segments, order = tokenizer.encode_around_images(
        _with_slots(messages), tools, variables, max_tokens, marker, delimiters
    )
    tokens = text_segments[0]
    tiles: list[Image] = []
    for index, following in zip(order, text_segments[1:]):
        offset = len(tokens) - spans[index].start
        tiles += [replace(tile, position=tile.position + offset) for tile in images[index].tiles]
        tokens += images[index].tokens[spans[index]]
        tokens += following
    return tokens, tuple(tiles)


def _with_slots(messages: Sequence[Message]) -> list[Message]:
    """Replace each image in the messages by a numbered placeholder."""
    numbers = count()
    result = []
    for message in messages:
        if isinstance(content := message.get("content"), Parts):
            segments = [Content(part) if isinstance(part, str) else slot(next(numbers)) for part in content]
            message = {**message, "content": Output(tuple(segments))}
        result.append(message)
    return result

"""Decide what stands for each of a request's images in its prompt, before any is encoded. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import inf

from dsdpmodels._vision import Detail, ImageOutline
from dsdproto.wire.messages import Image
from reference_nodes.text.image_input import ImageFile, Part, PromptImage, current_question, files_in, replace_images
from reference_nodes.text.images.budget import Candidate, fit_images
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.build import length_of
from reference_nodes.text.request import Message, Request, Unapplied

CONTEXT_STEPS = 8
"""The images' share of the context shrinks in steps of 1/N as the text grows. One step is left for the response."""


@dataclass(slots=True)
class Attachment:
    """An image file and its place in a chat."""

    file: ImageFile
    turn: int
    """The index of the message that starts its turn."""
    required: bool
    """Whether it belongs to the current question, which cannot be answered without it."""
    is_latest_result: bool
    """Whether it is in a tool result that the model is about to respond to."""
    outline: ImageOutline | None = None
    """None if the model cannot read it."""
    problem: str = "the chat has too many images"


def attachments_of(messages: Sequence[Message]) -> Iterator[Attachment]:
    question = current_question(messages)
    first_result = max((index + 1 for index, each in enumerate(messages) if each.get("role") != "tool"), default=0)
    turn = 0
    for index, message in enumerate(messages):
        if message.get("role") == "assistant" or index == question.start:
            turn = index
        for file in files_in([message]):
            yield Attachment(file, turn, index in question, index >= first_result)


def apply_plan(target: Target, request: Request, attachments: Sequence[Attachment]) -> Request:
    """Replace each file by a pending `PromptImage` or a placeholder, and report changes. Raises RequestError."""
    candidates = {index: _candidate(target, each) for index, each in enumerate(attachments) if each.outline}
    wanted = {index: candidate.chosen for index, candidate in candidates.items()}
    parts: list[Part] = [each.file.placeholder for each in attachments]
    if candidates:
        text_only = replace(request, messages=replace_images(request.messages, parts))
        _fit(target, text_only, list(candidates.values()))
    unapplied = []
    for index, attachment in enumerate(attachments):
        file = attachment.file
        param = file.name.partition(".")[0]
        chosen = candidates[index].chosen if index in candidates else None
        if chosen is None:
            text = f"the model does not see image {index + 1}: {attachment.problem}"
            unapplied.append(Unapplied(param, file.kind, text))
            continue
        parts[index] = chosen
        if chosen is not wanted[index]:
            unapplied.append(Unapplied(param, "detail", f"image {index + 1} was reduced to low detail to fit"))
    messages = replace_images(request.messages, parts)
    return replace(request, messages=messages, unapplied=(*request.unapplied, *unapplied))


def _fit(target: Target, text_only: Request, candidates: Sequence[Candidate]) -> None:
    step = max(target.max_context // CONTEXT_STEPS, 1)
    if text_only.truncate:
        # Truncation drops old images with their messages, so only the current turn competes with text.
        fit_images(candidates, target.max_context - 2 * step, inf)
        start = current_question(text_only.messages).start
        system = [message for message in text_only.messages[:start] if message["role"] == "system"]
        text_only = replace(text_only, messages=(*system, *text_only.messages[start:]))
        candidates = [each for each in candidates if each.chosen and each.turn >= start]
    free = target.max_context - step - length_of(target, text_only)
    if sum(len(each.chosen.tokens) for each in candidates if each.chosen) > free:
        while step > max(free // 2, 1):  # Rounding must not take all of a small remainder.
            step //= 2
        free -= free % step
    fit_images(candidates, free, free)


def _candidate(target: Target, attachment: Attachment) -> Candidate:
    file = attachment.file
    outline = attachment.outline
    assert outline is not None
    low = _pending(target, file, outline, "low")
    if outline.parts[file.detail] == outline.parts["low"]:
        return Candidate(attachment.turn, attachment.required, low, low)
    wanted = _pending(target, file, outline, file.detail)
    return Candidate(attachment.turn, attachment.required, low, wanted)


def _pending(target: Target, file: ImageFile, outline: ImageOutline, detail: Detail) -> PromptImage:
    tokens: list[int] = []
    tiles = []
    for part in outline.parts[detail]:
        if isinstance(part, str):
            tokens += target.vocabulary.encode_more(part)
            continue
        height, width = part
        tiles.append(Image(position=len(tokens), height=height, width=width, hidden=outline.hidden, digest=file.digest))
        tokens += [0] * (height * width)
    return PromptImage(outline.marker, tuple(tokens), tuple(tiles), replace(file, detail=detail))

"""A stage's checks of SEAT and STEP that need no state, and its responses to STEP (spec/sequences.md)."""

from __future__ import annotations

from dsdproto._durations import wire_us
from dsdproto._sequences import invalid, num_rows
from dsdproto.errors import PeerError
from dsdproto.registry import MAX_IMAGE_ROWS, MAX_PASS_ROWS, ErrorCode
from dsdproto.roles.work import LayersDone
from dsdproto.wire.messages import ModelOffer, Passed, Seat, Step


def check_sequences(seat: Seat, offer: ModelOffer) -> None:
    """Raise PeerError for a SEAT with ``sequences`` that the offer does not cover (clause SQ-2)."""
    assert seat.sequences is not None
    if offer.sequences is None or (seat.first, seat.last) != offer.layers:
        text = f"this pipeline stage does not offer exactly the layers {seat.first}:{seat.last} with `sequences`"
        raise PeerError(ErrorCode.MODEL_UNAVAILABLE, "SQ-2", text)
    if seat.sequences.sequences > offer.sequences:
        text = f"{seat.sequences.sequences} sequences were requested, but there is memory for {offer.sequences}"
        raise PeerError(ErrorCode.COMPUTE_FAILED, "SQ-2", text)


def check_fragments(fragments: list[Step]) -> None:
    """Raise PeerError unless the latest STEP continues the others (clause SQ-6)."""
    first, last = fragments[0], fragments[-1]
    if sum(map(num_rows, fragments)) > MAX_PASS_ROWS:
        raise invalid("SQ-3", f"a pass has more than {MAX_PASS_ROWS} rows")
    if last is first:
        return
    if last.operations or last.image is not None or not last.runs:
        raise invalid("SQ-6", "a STEP that continues a pass must have `runs`, and neither `operations` nor `image`")
    if len(first.rows or b"") * num_rows(last) != len(last.rows or b"") * num_rows(first):
        raise invalid("SQ-6", "the STEP messages of a pass must all have `tokens`, or `rows` of one size")


def check_input(step: Step, first_layer: int, vocabulary_size: int) -> None:
    """Raise PeerError unless a whole pass has the input that the stage's first layer takes (clauses SQ-3, SQ-7)."""
    if step.runs and (step.tokens is not None) != (first_layer == 0 and step.image is None):
        raise invalid("SQ-3", "text enters layer 0 as `tokens`, and every other layer as `rows`")
    if step.tokens is not None and max(step.tokens) >= vocabulary_size:
        raise invalid("SQ-3", f"the token {max(step.tokens)} is outside the vocabulary of {vocabulary_size}")
    if (image := step.image) is not None:
        if image.height * image.width > MAX_IMAGE_ROWS:
            raise invalid("SQ-7", f"an image of {image.height} by {image.width} exceeds {MAX_IMAGE_ROWS} positions")
        is_uniform = len({run.sequences for run in step.runs}) == 1
        if not is_uniform or image.index + num_rows(step) > image.height * image.width:
            raise invalid("SQ-7", "the rows of an image must lie inside it, and belong to the same sequences")


def passed_fragments(fragments: list[Step], done: LayersDone) -> list[Passed]:
    """Divide a pass's output rows and duration among its STEP messages."""
    size = len(done.rows) // max(1, sum(map(num_rows, fragments)))
    compute_us = wire_us(done.seconds) // len(fragments)
    answers = []
    start = 0
    for step in fragments:
        end = start + size * num_rows(step)
        answers.append(Passed(job=step.job, rows=done.rows[start:end], compute_us=compute_us))
        start = end
    return answers

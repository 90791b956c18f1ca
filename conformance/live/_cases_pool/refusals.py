"""Invalid STEP messages. The stage must refuse each on the seat's channel, and then serve a new seat."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from conformance.live._cases_pool.register import pool_case
from conformance.live._mock_pool import (
    SEQUENCES,
    MockPool,
    checkpoint,
    copy,
    forget,
    operation,
    reserve_sequences,
    restore,
    save,
    text,
    truncate,
)
from conformance.live._pool_model import RowInput
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live.testee import LiveTestee as LiveHarness
from dsdproto.registry import MAX_PASS_ROWS, ErrorCode, MessageType, OperationKind
from dsdproto.wire import cbor
from dsdproto.wire.messages import ImagePart, Operation, Step

Pass = tuple[Sequence[RowInput], Sequence[Operation]]
Invalid = Callable[[MockPool], Sequence[Step | dict[int, Any]]]
"""Returns the messages to send: a STEP, or the CBOR map of one that the suite's encoder would refuse."""
PROMPTS = text(0, range(10)) + text(1, range(10))
"""The first pass of every case. The two sequences have equal tokens, but not the same positions."""
JOB, RUNS, TOKENS, ROWS, IMAGE, MORE = 1, 4, 6, 8, 10, 12
"""The keys of STEP."""


async def _refuse_step(t: LiveHarness, row: Refusal, *, valid: Sequence[Pass] = (), **seat: Any) -> None:
    """Take a ``seat``, compute the prompts and the ``valid`` passes, and then send the row's messages."""
    pool = await reserve_sequences(t, **seat)
    for rows, operations in ((PROMPTS, ()), *valid):
        await pool.compute(rows, *operations)
    for message in row.invalid(pool):
        if isinstance(message, Step):
            await pool.send(message)
        else:
            item = dict(sorted({JOB: pool.job + 1, **message}.items()))
            await pool.peer.frame(MessageType.STEP, pool.channel, cbor.encode(item))
    await pool.expect_refusal(t, row.clause, *row.codes)


def with_rows(rows: Sequence[RowInput], /, **fields: Any) -> Invalid:
    return lambda pool: [pool.step(rows, **fields)]


def with_operations(*operations: Operation) -> Invalid:
    return with_rows([], operations=operations)


def with_image(rows: Sequence[RowInput], height: int, width: int, index: int, *operations: Operation) -> Invalid:
    return with_rows(
        rows, as_rows=True, image=ImagePart(height=height, width=width, index=index), operations=operations
    )


def with_keys(item: dict[int, Any], rows: int = 0) -> Invalid:
    """Send a raw STEP, with the input that this stage takes for so many ``rows``."""

    def messages(pool: MockPool) -> list[dict[int, Any]]:
        return [item | ({} if not rows else {ROWS: bytes(8 * rows)} if pool.first else {TOKENS: bytes(3 * rows)})]

    return messages


def continued(rows: Sequence[RowInput], /, **fields: Any) -> Invalid:
    """Send the first row of a pass, and then a STEP with these rows and fields."""
    return lambda pool: [pool.step(text(0, [5]), more=1), pool.step(rows, **fields)]


def run(count: int, *sequences: int) -> dict[int, Any]:
    return {RUNS: [{1: count, 2: list(sequences)}]}


def _wrong_input(pool: MockPool) -> list[Step]:
    return [pool.step(text(0, [5]), **({"rows": None, "tokens": (5,)} if pool.first else {"as_rows": True}))]


def _mixed_input(pool: MockPool) -> list[Step]:
    return [pool.step(text(0, [5]), more=1), *_wrong_input(pool)]


def _beyond_vocabulary(pool: MockPool) -> list[Step]:
    return [pool.step(text(0, [5, pool.offer.vocabulary_size, 6]))]


def _image_of_two_sizes(pool: MockPool) -> list[Step]:
    first = pool.step(text(0, [5]), as_rows=True, image=IMAGE_START, more=1)
    return [first, pool.step(text(0, [6]), tokens=None, rows=bytes(16))]


def _second_image(pool: MockPool) -> list[Step]:
    return [pool.step(text(0, [5]), as_rows=True, image=IMAGE_START, more=more) for more in (1, None)]


def _fragments(*sizes: int) -> Invalid:
    ends = [*[1] * (len(sizes) - 1), None]
    return lambda pool: [pool.step(text(2, [1] * size), more=more) for size, more in zip(sizes, ends)]


IMAGE_START = ImagePart(height=2, width=2, index=0)
LARGE_SEAT: dict[str, Any] = {"slots": 2 * MAX_PASS_ROWS, "max_context": 2 * MAX_PASS_ROWS}

refusals(_refuse_step, "", also="E-3", title="{title} is refused", register=pool_case, rows=[
    # Rows
    Refusal("run-beyond", "A run with a sequence beyond the seat's", "SQ-3", with_rows(text((2, SEQUENCES), [5]))),
    Refusal("run-unequal", "A run with an empty and a filled sequence", "SQ-3", with_rows(text((0, 2), [5]))),
    Refusal("run-equal-tokens", "A run whose sequences only have equal tokens", "SQ-3", with_rows(text((0, 1), [5]))),
    Refusal("run-diverged", "A run whose sequences diverged in its pass", "SQ-3",
            with_rows(text(2, [5]) + text((2, 3), [6]))),
    Refusal("run-descending", "A run whose sequences descend", "SQ-3", with_keys(run(1, 3, 2), rows=1)),
    Refusal("run-repeated", "A run that names a sequence twice", "SQ-3", with_keys(run(1, 2, 2), rows=1)),
    Refusal("no-input", "A run without tokens or rows", "SQ-3", with_keys(run(1, 0))),
    Refusal("no-runs", "Input without a run", "SQ-3", with_keys({}, rows=1)),
    Refusal("both-inputs", "STEP with tokens and rows", "SQ-3",
            with_keys(run(1, 0) | {TOKENS: bytes(3), ROWS: bytes(8)})),
    Refusal("uneven", "Input that does not divide among the rows", "SQ-3", with_keys(run(3, 0), rows=2)),
    Refusal("wrong-input", "Text in the form that the first layer does not take", "SQ-3", _wrong_input),
    Refusal("too-many-rows", "A pass of 513 rows in fragments", "SQ-3", _fragments(300, 212, 1), **LARGE_SEAT),
    Refusal("too-many-runs", "One STEP with 513 rows", "SQ-3",
            with_rows(text(2, [1] * 257) + text(3, [1] * 256), tokens=None, rows=bytes(8 * 513)), **LARGE_SEAT),
    Refusal("too-long", "A sequence beyond `max_context`", "SQ-3", with_rows(text(0, [7])),
            valid=[(text(0, [5, 6]), ())], max_context=12),
    Refusal("beyond-slots", "A sequence longer than `slots`", "SQ-3", with_rows(text(0, [7])),
            valid=[(text(0, range(12)), [truncate(1, 0)])], slots=22),
    Refusal("row-size", "A row of 16 bytes", "SQ-3",
            with_rows(text(0, [5]), tokens=None, rows=bytes(16), image=IMAGE_START), ErrorCode.COMPUTE_FAILED),
    Refusal("first-rows", "Text as rows for layer 0", "SQ-3", _wrong_input),
    Refusal("first-uneven", "A token too few", "SQ-3", with_keys(run(3, 0), rows=2)),
    Refusal("first-vocabulary", "A token outside the vocabulary", "SQ-3", _beyond_vocabulary),
    # Operations
    Refusal("kind-even", "An operation of an unknown even kind", "SQ-4", with_operations(operation(0xFFFE))),
    Refusal("kind-odd", "An operation of an unknown odd kind", "SQ-4", with_operations(operation(1))),
    *[Refusal(f"{kind.name.lower()}-beyond", f"{kind.name} of a sequence beyond the seat's", "SQ-4",
              with_operations(operation(kind, SEQUENCES, 2 * (kind in (OperationKind.RESTORE, OperationKind.FORGET)))),
              valid=[([], [checkpoint(2, 2)])])
      for kind in OperationKind],
    Refusal("source-beyond", "COPY from a sequence beyond the seat's", "SQ-4", with_operations(copy(2, SEQUENCES, 0))),
    Refusal("copy-not-empty", "COPY into a sequence with positions", "SQ-4", with_operations(copy(1, 0, 5))),
    Refusal("copy-too-long", "COPY of more positions than there are", "SQ-4", with_operations(copy(2, 0, 11))),
    Refusal("save-in-use", "SAVE under a handle in use", "SQ-4", with_operations(checkpoint(0, 1), save(2, 1))),
    Refusal("checkpoint-in-use", "CHECKPOINT under a handle in use", "SQ-4",
            with_operations(save(2, 1), checkpoint(0, 1))),
    Refusal("restore-unknown", "RESTORE of a free handle", "SQ-4", with_operations(restore(2, 1))),
    Refusal("restore-forgotten", "RESTORE after FORGET", "SQ-4", with_operations(save(2, 1), forget(1), restore(2, 1))),
    Refusal("forget-unknown", "FORGET of a free handle", "SQ-4", with_operations(forget(1))),
    Refusal("restore-not-empty", "RESTORE of a copy into a sequence with positions", "SQ-4",
            with_operations(restore(0, 1)), valid=[([], [save(0, 1)])], saved_slots=10),
    *[Refusal(f"restore-{name}", f"RESTORE of a checkpoint into {subject}", "SQ-4",
              with_operations(restore(sequence, 1)), valid=[([], [checkpoint(0, 1)]), between])
      for name, subject, sequence, between in (
          ("other", "another sequence", 1, ([], ())),
          ("shorter", "a sequence that is shorter now", 0, ([], [truncate(0, 9)])),
          ("rewritten", "a sequence that was computed again", 0, (text(0, [9, 10]), [truncate(0, 9)])),
      )],
    # Limited rollback
    *[Refusal(f"floor-{name}", f"TRUNCATE {subject}", "SQ-5", with_operations(*operations), valid=passes, rollback=3)
      for name, subject, operations, passes in (
          ("rollback", "by more than `rollback`", [truncate(0, 6)], []),
          ("first-row", "of the first row of the latest pass", [truncate(0, 10)], [(text(0, [5, 6]), ())]),
          ("idle", "of a sequence that the latest pass left out", [truncate(1, 9)], [(text(0, [5]), ())]),
          ("twice", "of a sequence that was truncated already", [truncate(0, 9), truncate(0, 8)], []),
          ("restored", "after RESTORE of another sequence", [checkpoint(1, 1), restore(1, 1), truncate(0, 9)], []),
          ("one", "to length 1, below the floor,", [truncate(0, 1)], []),
      )],
    Refusal("floor-zero", "TRUNCATE with a `rollback` of 0", "SQ-5", with_operations(truncate(0, 9)), rollback=0),
    Refusal("floor-window", "TRUNCATE below a floor at `window`", "SQ-5", with_operations(truncate(0, 6)), rollback=3,
            window=7),
    Refusal("rollback-copy", "COPY in a seat with `rollback`", "SQ-5", with_operations(copy(2, 0, 10)), rollback=3),
    Refusal("rollback-shared", "A shared run in a seat with `rollback`", "SQ-5", with_rows(text((2, 3), [5])),
            rollback=0),
    # Fragments and jobs
    Refusal("job-skipped", "STEP that skips a job", "SQ-6", with_rows(text(0, [5]), job=3)),
    Refusal("job-repeated", "STEP that repeats a job", "SQ-6", with_rows(text(0, [5]), job=1)),
    Refusal("fragment-job", "A fragment with the job of the previous one", "SQ-6", continued(text(0, [6]), job=2)),
    Refusal("fragment-operations", "A later fragment with operations", "SQ-6",
            continued(text(0, [6]), operations=(truncate(1, 0),))),
    Refusal("fragment-image", "A later fragment with `image`", "SQ-6", _second_image),
    Refusal("fragment-empty", "A last fragment without rows", "SQ-6", continued([])),
    Refusal("more-without-rows", "A first fragment without rows", "SQ-6", with_keys({MORE: 1})),
    Refusal("fragment-mixed", "A pass with both tokens and rows", "SQ-6", _mixed_input),
    Refusal("fragment-sizes", "A pass with rows of two sizes", "SQ-6", _image_of_two_sizes),
    Refusal("first-mixed", "A pass of tokens that continues with rows", "SQ-6", _mixed_input),
    # Images
    Refusal("image-outside", "A row beyond the end of its image", "SQ-7", with_image(text(0, [5, 6]), 2, 3, 5)),
    Refusal("image-too-large", "An image of 4097 positions", "SQ-7", with_image(text(0, [5]), 17, 241, 0)),
    Refusal("image-two-runs", "An image in different sequences", "SQ-7",
            with_image(text(0, [5]) + text(1, [6]), 2, 3, 0)),
    Refusal("image-too-early", "An image that begins before its sequence", "SQ-7",
            with_image(text(0, [5]), 3, 3, 4, truncate(0, 3))),
    Refusal("image-no-rows", "An image without rows", "SQ-7", with_keys({IMAGE: {1: 2, 2: 2, 3: 0}})),
    Refusal("first-image-tokens", "An image as tokens", "SQ-7",
            with_keys(run(1, 0) | {IMAGE: {1: 2, 2: 2, 3: 0}}, rows=1)),
])  # fmt: skip

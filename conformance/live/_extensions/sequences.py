"""Cases for a stage of a pool, which keeps its state by sequence (section 14.17). The suite acts as its verifier.

Valid passes are compared with TM-1 bit for bit. An invalid STEP must be refused, and a new seat must then work.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from conformance.case import FIRST_STAGE, CheckFunction, case
from conformance.case import Rung as SuiteLevel
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import chain, offer_of, reservation_for, reserve_stage
from conformance.live._kit.pool import (
    SEQUENCES,
    MockPool,
    checkpoint,
    connect,
    copy,
    forget,
    operation,
    pool_offer,
    reserve_sequences,
    restore,
    save,
    text,
    truncate,
)
from conformance.live._kit.pool_model import RANDOM_HANDLES, RANDOM_MAX_LENGTH, RowInput
from conformance.live._kit.refusals import Refusal, refusals
from conformance.verdict import DOOR as ADAPTER
from conformance.verdict import Failed, Skipped
from dsdproto.registry import (
    MAX_OPERATIONS,
    MAX_PASS_ROWS,
    MAX_SAVED,
    MAX_SEQUENCES,
    UNANSWERED_ROWS,
    ErrorCode,
    MessageType,
    OperationKind,
    Role,
)
from dsdproto.wire import cbor
from dsdproto.wire.messages import ImagePart, Operation, Passed, Rows, Seated, SequenceLimits, Step, Vacate


def pool_case(name: str, title: str, *clauses: str) -> Callable[[CheckFunction], CheckFunction]:
    """Register a case. If its name begins with `first-`, it runs against a stage with layer 0."""
    return case(
        f"stage/pool-{name}",
        title,
        clauses=clauses,
        rung=SuiteLevel.LIVE,
        role=Role.STAGE,
        needs=("SEQUENCES", "LAYERS", *([FIRST_STAGE] if name.startswith("first-") else [])),
        since="draft-10",
        serial="seat",  # A stage serves one verifier at a time.
    )


# ---------------------------------------------------------------- seats

ONE = SequenceLimits(sequences=1)


@pool_case("other-layers", "A seat with sequences is refused unless exactly its layers are offered with them", "SQ-2")
async def other_layers(t: LiveHarness) -> None:
    offer, peer = await offer_of(t), await connect(t)
    first, last = offer.layers or (0, 1)
    ranges = [(first + 1, last), (first, last - 1), (first, last + 1), (first - 1, last)]
    for start, end in ranges if offer.sequences else [(first, last)]:
        if 0 <= start < end:
            channel = await peer.open(reservation_for(offer, first=start, last=end, sequences=ONE))
            await peer.refused(channel, "SQ-2", ErrorCode.MODEL_UNAVAILABLE)
    await t.happy_path()


@pool_case("too-many-sequences", "A seat with more sequences than were offered is refused", "SQ-2")
async def too_many_sequences(t: LiveHarness) -> None:
    offer, peer = await pool_offer(t), await connect(t)
    count = offer.sequences or 1
    if count == MAX_SEQUENCES:
        raise Skipped("the stage offers as many sequences as SEAT can ask for")
    channel = await peer.open(reservation_for(offer, sequences=SequenceLimits(sequences=count + 1)))
    await peer.refused(channel, "SQ-2", ErrorCode.COMPUTE_FAILED)
    await (await reserve_sequences(t, peer, sequences=count)).compute(text(count - 1, [5, 6]))


@pool_case(
    "new-seat", "A new seat begins with empty sequences and free handles, and has its own limits", "SQ-2", "LY-3"
)
async def new_seat(t: LiveHarness) -> None:
    old = await reserve_sequences(t, sequences=2, rollback=0, saved_slots=3)
    await old.compute(text(0, [5, 6, 7]) + text(1, [8]))
    await old.compute([], save(0, 1), checkpoint(1, 2))
    pool = await reserve_sequences(t, old.peer)
    await pool.peer.expect(Vacate, old.channel, "LY-2")
    await pool.compute(text((0, 1, 3), [9, 10]), checkpoint(0, 1))
    await pool.send(pool.step([], operations=(forget(2),)))
    await pool.expect_refusal(t, "SQ-4")


@pool_case("lost-in-a-pass", "The fragments of a lost verifier do not reach the next seat", "SQ-2", "LY-3")
async def lost_in_a_pass(t: LiveHarness) -> None:
    lost = await reserve_sequences(t)
    await lost.compute(text(0, [5, 6]))
    await lost.send(lost.prepare(text(0, [7, 8]), cuts=(1,))[0])
    await lost.peer.hang_up()
    await (await reserve_sequences(t)).check_sequences()


@pool_case("rows-refused", "ROWS in a seat with sequences is refused", "SQ-2", "E-3")
async def rows_refused(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    await pool.peer.send(Rows(job=1, slots=(0,), parents=(0,), rows=bytes(8)), pool.channel)
    await pool.expect_refusal(t, "SQ-2", ErrorCode.MESSAGE_UNEXPECTED)


@pool_case("step-refused", "STEP in a seat with slots is refused", "SQ-2", "E-3")
async def step_refused(t: LiveHarness) -> None:
    head = await reserve_stage(t, await connect(t))
    await head.peer.send(Step(job=1), head.channel)
    await head.peer.refused(head.channel, "SQ-2", ErrorCode.MESSAGE_UNEXPECTED)
    await (await reserve_stage(t, head.peer)).compute(chain([5, 6]))


@pool_case("before-seated", "STEP before SEATED is refused, unless the stage has sent that already", "SQ-6", "E-3")
async def before_seated(t: LiveHarness) -> None:
    old = await reserve_sequences(t)  # Waits until the stage is free.
    await old.peer.send(Vacate(), old.channel)
    async with old.peer.batch():
        pool = replace(old, channel=await old.peer.open(reservation_for(old.offer, sequences=old.model.limits)))
        await pool.peer.send(pool.prepare(text(0, [5]))[0], pool.channel)
    arrival = await pool.peer.anything(pool.channel, "SQ-6", "SEATED or ERROR")
    if isinstance(arrival.message, Seated):
        await pool.check_responses()
    else:
        pool.peer.put_back(arrival)
        await pool.expect_refusal(t, "SQ-6", ErrorCode.MESSAGE_UNEXPECTED)


@pool_case("handles", "4096 handles may be in use, and one more is refused", "SQ-4", "E-3")
async def handles(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    await pool.compute(text(0, [5]))
    for start in range(0, MAX_SAVED, MAX_OPERATIONS):
        await pool.compute([], *(checkpoint(0, start + number) for number in range(MAX_OPERATIONS)))
    await pool.compute([], forget(0), save(1, MAX_SAVED))
    await pool.send(pool.step([], operations=(checkpoint(0, 0),)))
    await pool.expect_refusal(t, "SQ-4")


@pool_case("saved-slots", "Copies may fill `saved_slots`, and one more position is refused", "SQ-4", "E-3")
async def saved_slots(t: LiveHarness) -> None:
    limit, length = (await pool_offer(t)).saved_slots, MAX_PASS_ROWS
    if limit is None or limit // length > MAX_OPERATIONS:
        raise Skipped(f"the case needs an offer with `saved_slots` of at most {length * MAX_OPERATIONS}")
    pool = await reserve_sequences(t, slots=length + 1, max_context=length)
    await pool.compute(text(0, [number % 4 for number in range(length)]))
    await pool.compute(text(1, [5]), *(save(0, 10 + number) for number in range(limit // length)))
    await pool.compute([], checkpoint(0, 0), truncate(0, limit % length), save(0, 1), checkpoint(1, 2))
    await pool.compute([], forget(1), save(0, 3))
    await pool.send(pool.step([], operations=(save(1, 4),)))
    await pool.expect_refusal(t, "SQ-4")


LARGEST = (1 << 32) - 1
RANDOM_PASSES = 150
LONG, LONG_PASS_ROWS = (1 << 16) + 16, 500

# ---------------------------------------------------------------- rows


@pool_case("chain", "Sequences grow row by row and in batches, each with its own state", "SQ-3", "SQ-1", "S-TM1-7")
async def chain_in_passes(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    await pool.compute(text(0, [11, 22, 33]))
    await pool.compute(text(0, [44]))
    await pool.compute(text(3, [5, 6]) + text(0, [55]) + text(1, range(30)) + text(3, [7]))
    await pool.check_sequences()


@pool_case("tree", "A row is added to every sequence of its run", "SQ-3", "S-TM1-7")
async def tree(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    await pool.compute(text((0, 1, 2, 3), [5, 6]) + text((0, 2), [7]) + text((1, 3), [8]) + text(2, [9]) + text(0, [4]))
    await pool.compute(text((1, 3), [10, 11]))
    await pool.check_sequences()


@pool_case("largest", "A pass may have 512 runs and 1024 operations, and use every sequence", "SQ-3", "SQ-4", "SQ-2")
async def largest(t: LiveHarness) -> None:
    count = (await pool_offer(t)).sequences or 1
    pool = await reserve_sequences(t, sequences=count, slots=2 * MAX_PASS_ROWS, max_context=MAX_PASS_ROWS + 2)
    await pool.compute(text(tuple(range(count)), [5]))
    operations = [(checkpoint(0, 1), forget(1))[number % 2] for number in range(MAX_OPERATIONS)]
    await pool.compute([((number % count,), number % 4) for number in range(MAX_PASS_ROWS)], *operations)
    await pool.check_sequences()


@pool_case("long", "Sequences, jobs and sequence numbers reach the sizes of real use", "SQ-3", "SQ-4", "SQ-6")
async def long_sequence(t: LiveHarness) -> None:
    offer = await pool_offer(t)
    last, length = (offer.sequences or 1) - 1, min(offer.max_context, (offer.slots or LONG) - 1, LONG) - 1
    pool = await reserve_sequences(t, sequences=last + 1, slots=length + 2, max_context=length + 1)
    for start in range(0, length, LONG_PASS_ROWS):
        tokens = t.rng.choices(range(offer.vocabulary_size), k=min(LONG_PASS_ROWS, length - start))
        await pool.compute(text(last, tokens), cuts=range(1, len(tokens)) if start < 2 * LONG_PASS_ROWS else ())
    await pool.compute(text(last, [5]), truncate(last, length - 3))
    if last:
        await pool.compute(text(0, [6]), copy(0, last, length - 4))


@pool_case("shared-slots", "A position that sequences share takes one slot", "SQ-2")
async def shared_slots(t: LiveHarness) -> None:
    pool = await reserve_sequences(t, slots=24)
    await pool.compute(text((0, 1), range(20)))
    await pool.compute([], copy(2, 0, 20), copy(3, 1, 19))
    await pool.check_sequences()


# ---------------------------------------------------------------- operations


@pool_case("truncate", "TRUNCATE keeps at most its length, and applies before the rows", "SQ-4", "SQ-5", "S-TM1-7")
async def truncation(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    await pool.compute(text((0, 1, 2, 3), range(10)))
    await pool.compute(text(0, [20, 21]), truncate(0, 7))
    await pool.compute([], truncate(0, 1), truncate(1, 0), truncate(2, 10), truncate(3, LARGEST))
    await pool.check_sequences()


@pool_case("copy", "COPY shares a prefix, which outlasts its source", "SQ-4", "S-TM1-7")
async def copying(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    await pool.compute(text(0, range(10)))
    await pool.compute(text((0, 1), [20]) + text(2, [21]), copy(1, 0, 10), copy(2, 0, 4), copy(3, 0, 0))
    await pool.compute([], truncate(0, 0), copy(0, 2, 5), truncate(2, 1), copy(3, 3, 0))
    await pool.check_sequences()


@pool_case("save", "A copy outlasts its sequence, and can be restored into any, repeatedly", "SQ-4", "S-TM1-7")
async def saving(t: LiveHarness) -> None:
    pool = await reserve_sequences(t, saved_slots=12)
    await pool.compute(text(0, range(10)))
    await pool.compute(text(0, [20, 21]), save(0, LARGEST), save(3, 0), truncate(0, 0))
    await pool.compute(text(1, [22]), restore(1, LARGEST), restore(3, 0))
    await pool.compute([], restore(2, LARGEST), truncate(2, 6), forget(LARGEST), save(0, LARGEST), restore(3, LARGEST))
    await pool.check_sequences()


@pool_case("checkpoint", "A checkpoint returns a sequence to its length, even below the floor", "SQ-4", "SQ-5")
async def checkpoints(t: LiveHarness) -> None:
    pool = await reserve_sequences(t, rollback=0)
    await pool.compute(text(0, range(5)), checkpoint(0, 7))
    await pool.compute(text(0, range(5)), checkpoint(0, 8))
    await pool.compute(text(0, [20]), checkpoint(0, 9), restore(0, 9))
    for handle in (9, 8, 8, 7):
        await pool.compute(text(0, [21, 22]), restore(0, handle))


@pool_case("checkpoint-shared", "A checkpoint applies to every sequence that begins with its positions", "SQ-4")
async def shared_checkpoint(t: LiveHarness) -> None:
    pool = await reserve_sequences(t, saved_slots=7)
    await pool.compute(text((0, 1), range(5)))
    await pool.compute(text(0, [20, 21]) + text(1, [22]), checkpoint(0, 1))
    await pool.compute([], save(0, 2), truncate(0, 0), restore(2, 2), restore(2, 1), restore(1, 1))
    await pool.compute(text((1, 2), [23]))


@pool_case("unused-fields", "Fields that an operation does not use are ignored", "SQ-4")
async def unused_fields(t: LiveHarness) -> None:
    pool = await reserve_sequences(t, saved_slots=5)
    await pool.compute(text(0, range(10)))
    await pool.compute([], operation(OperationKind.TRUNCATE, 0, LARGEST, 5), operation(OperationKind.SAVE, 0, 1, 2))
    await pool.compute([], operation(OperationKind.RESTORE, 1, 1, 3), operation(OperationKind.FORGET, 0, 1, LARGEST))
    await pool.check_sequences()


@pool_case("rollback", "A sequence can be truncated to its floor, and to 0", "SQ-5", "S-TM1-7")
async def rollback(t: LiveHarness) -> None:
    pool = await reserve_sequences(t, rollback=3)
    await pool.compute(text((0,), range(10)) + text(1, range(10)) + text(2, range(10)))
    # Neither a pass without rows nor a TRUNCATE that removes nothing changes a floor.
    await pool.compute([], truncate(0, 10), checkpoint(0, 1))
    await pool.compute(text(0, [20, 21]), truncate(0, 7), truncate(1, 8), truncate(2, 0))
    await pool.compute([], truncate(0, 8), truncate(1, 0))
    await pool.check_sequences()


@pool_case("window", "A floor below `window` does not apply", "SQ-5", "S-TM1-7")
async def window(t: LiveHarness) -> None:
    pool = await reserve_sequences(t, rollback=2, window=8)
    await pool.compute(text(0, range(9)) + text(1, range(7)))
    await pool.compute(text(2, [5]), truncate(0, 3))
    await pool.compute([], truncate(1, 2), truncate(0, 1))
    await pool.check_sequences()
    pool = await reserve_sequences(t, pool.peer, window=2)  # Without `rollback`, it means nothing.
    await pool.compute(text((0, 1), range(9)))
    await pool.compute(text(0, [5]), truncate(0, 3))


async def random_passes(t: LiveHarness, *, rollback: int | None = None, window: int | None = None) -> None:
    pool = await reserve_sequences(
        t, rollback=rollback, window=window, saved_slots=len(RANDOM_HANDLES) * RANDOM_MAX_LENGTH
    )
    for _ in range(RANDOM_PASSES):
        operations = []
        for _ in range(t.rng.choice([0, 2, 6])):
            if pool.model.allows(drawn := pool.model.random_operation(t.rng)):
                pool.model.operate(drawn)
                operations.append(drawn)
        rows = pool.model.random_rows(t.rng, pool.offer.vocabulary_size)
        first, *others = pool.prepare(rows, cuts=[cut for cut in range(1, len(rows)) if t.rng.random() < 0.1])
        await pool.send(replace(first, operations=tuple(operations)), *others)
        await pool.check_responses()
    await pool.check_sequences()


_RANDOM = ("SQ-4", "SQ-3", "SQ-5", "SQ-6", "S-TM1-7")
pool_case("random", "Random trees, copies, checkpoints and fragments", *_RANDOM)(random_passes)
pool_case("random-rollback", "Random passes with limited rollback", *_RANDOM)(partial(random_passes, rollback=3))
pool_case("random-window", "Random passes with a window", *_RANDOM)(partial(random_passes, rollback=512, window=12))

# ---------------------------------------------------------------- flow control


@pool_case("no-rows", "A pass without rows gets an empty PASSED", "SQ-6")
async def no_rows(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    await pool.compute([])
    await pool.compute(text(0, [5, 6]))
    await pool.compute([], truncate(0, 1))
    (step,) = pool.prepare(text(0, [7]))
    await pool.send(replace(step, more=0))
    await pool.check_responses()


@pool_case("fragments", "A pass in several STEP messages is answered once it is whole", "SQ-6", "SQ-5")
async def fragments(t: LiveHarness) -> None:
    pool = await reserve_sequences(t, rollback=MAX_PASS_ROWS)
    await pool.compute(text(0, range(6)))
    *others, last = pool.prepare(text(0, range(9)) + text(1, range(9)), truncate(0, 4), cuts=(1, 2, 5, 6, 11, 17))
    await pool.send(*others)
    await pool.peer.silent(pool.channel, "SQ-6")
    await pool.send(last)
    await pool.check_responses()
    await pool.compute([], truncate(0, 5), truncate(1, 1))  # Floors follow the pass, not its last message.
    await pool.check_sequences()


@pool_case("in-advance", "Four passes may be unanswered, however many messages they take", "SQ-6")
async def in_advance(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    for cuts in ((), (1, 2, 4), ()):
        passes = [pool.prepare(text(0, range(5)), truncate(0, 3 * at), cuts=cuts) for at in range(UNANSWERED_ROWS)]
        await pool.send(*(step for steps in passes for step in steps))
        await pool.check_responses()


@pool_case("too-many", "Further passes are refused as unexpected, unless the stage has kept up", "SQ-6", "E-3")
async def too_many(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    await pool.send(*(step for token in range(8 * UNANSWERED_ROWS) for step in pool.prepare(text(0, [token]))))
    while pool.due:
        arrival = await pool.peer.anything(pool.channel, "SQ-6", "PASSED or ERROR")
        if not isinstance(arrival.message, Passed):
            pool.peer.put_back(arrival)
            await pool.expect_refusal(t, "SQ-6", ErrorCode.MESSAGE_UNEXPECTED)
            return
        pool.check(arrival.message)


# ---------------------------------------------------------------- images, and layer 0


@pool_case("image", "An image's rows are computed whole, in fragments and in several passes", "SQ-7", "S-TM1-7")
async def images(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    await pool.compute(text((0, 1), range(6)), image=ImagePart(height=2, width=3, index=0), cuts=(2, 5))
    await pool.compute(text(2, range(4)), image=ImagePart(height=3, width=2, index=0))
    await pool.compute(text(3, [7, 8]), copy(3, 2, 4), image=ImagePart(height=3, width=2, index=4))
    await pool.compute(text(0, [9]), image=ImagePart(height=64, width=64, index=0))
    await pool.compute([], truncate(0, 6), truncate(2, 0))
    await pool.check_sequences()


@pool_case("first-tokens", "A stage with layer 0 takes every token of the vocabulary", "SQ-3", "SQ-1", "S-TM1-7")
async def tokens(t: LiveHarness) -> None:
    pool = await reserve_sequences(t)
    if pool.first:
        raise Failed(ADAPTER, "the layers of a stage with `first_stage` do not begin at 0", 0, pool.first)
    await pool.compute(text(0, [0, pool.offer.vocabulary_size - 1, 33]))
    await pool.compute(text((0, 1), [44]) + text(1, [55]), copy(1, 0, 3), cuts=(1,))
    await pool.check_sequences()


pool_case("first-image", "A stage with layer 0 takes an image as rows, and text as tokens", "SQ-7", "S-TM1-7")(images)
pool_case("first-long", "A sequence of tokens reaches the length of real use", "SQ-3", "SQ-4")(long_sequence)
pool_case("first-random", "Random passes of tokens", *_RANDOM)(random_passes)


# ---------------------------------------------------------------- invalid STEP messages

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

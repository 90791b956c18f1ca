"""Bulk data waits for room, and nothing else waits for bulk data (spec/flow.md)."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto import _testing
from dsdproto._send_queue import MIN_BULK_BYTES, WRITE_BYTES, SendQueue
from dsdproto.connection import Connection, Side
from dsdproto.effects import AfterSent, Compute, Computed, LinkDown, LinkUp, Received, TimerFired
from dsdproto.registry import UNANSWERED_ROWS, ErrorCode, Feature, Role
from dsdproto.roles.stage import Stage
from dsdproto.roles.work import LayersDone
from dsdproto.wire.frames import FrameDecoder, encode_frame
from dsdproto.wire.messages import Error, ModelOffer, Passed, Rows, Seat, Seated, Status, StatusRequest, Vacate

LARGE = 1 << 19
SEAT = Seat(model="m", first=1, last=2, slots=64, max_context=64)
PUT = st.tuples(st.integers(1, 4), st.sampled_from([1, 100, MIN_BULK_BYTES, WRITE_BYTES, 200_000]), st.booleans())


def frame(channel, size, number=0):
    return encode_frame(number % 256, channel, bytes(size))


def drain(queue):
    return list(FrameDecoder().feed(b"".join(iter(lambda: queue.take(WRITE_BYTES), b""))))


@given(st.lists(PUT | st.integers(1, 2 * WRITE_BYTES), max_size=40))
def test_every_frame_arrives_whole_and_in_its_channel_s_order(actions):
    queue, decoder, sent, received = SendQueue(), FrameDecoder(), [], []
    for number, action in enumerate(actions):
        if isinstance(action, int):
            waiting = queue.size
            data = queue.take(action)
            assert min(waiting, 1) <= len(data) <= action
            assert queue.size == waiting - len(data)
            received += decoder.feed(data)
        else:
            channel, size, bulk = action
            queue.put(channel, frame(channel, size, number), bulk)
            queue.mark(channel, number)
            sent.append((channel, number, size))
    received += decoder.feed(queue.take())
    found = [(each.channel, each.type, len(each.payload)) for each in received]
    assert sorted(found, key=lambda each: each[0]) == sorted(sent)
    assert sorted(queue.reached) == [number for _, number, _ in sent]
    assert queue.size == queue.backlog == 0


def test_a_message_waits_for_one_frame_and_transfers_take_turns():
    queue = SendQueue()
    for channel in (1, 1, 1, 3, 3):
        queue.put(channel, frame(channel, LARGE), bulk=True)
    begun = queue.take(WRITE_BYTES)
    queue.put(5, frame(5, 10))
    queue.put(7, frame(7, MIN_BULK_BYTES // 2), bulk=True)
    queue.put_heartbeat(frame(0, 3))
    assert [each.channel for each in FrameDecoder().feed(begun + queue.take())] == [1, 5, 7, 0, 3, 1, 3, 1]


def test_a_heartbeat_overtakes_long_prompts():
    queue = SendQueue()
    for channel in (1, 3, 5):
        queue.put(channel, frame(channel, 128_000))
    queue.put_heartbeat(frame(0, 3))
    assert [each.channel for each in drain(queue)] == [0, 1, 3, 5]


def test_a_mark_is_reached_with_the_data_before_it():
    queue = SendQueue()
    queue.put(1, frame(1, LARGE), bulk=True)
    queue.put(1, frame(1, LARGE), bulk=True)
    queue.mark(1, "second")
    queue.put(1, frame(1, LARGE), bulk=True)
    queue.take(len(frame(1, LARGE)))
    assert queue.reached == []
    queue.take(1)
    assert queue.reached == ["second"]


def connected(**options):
    """Return a verifier's connection and a stage's, with a seat on channel 1."""
    features = (int(Feature.LAYERS),)
    hellos = [_testing.hello(role.name, [role], features=features) for role in (Role.VERIFIER, Role.STAGE)]
    verifier = Connection(Side.DIALER, hellos[0], None, bytes(32), 0.0)
    stage = Connection(Side.ACCEPTOR, hellos[1], None, bytes(32), 0.0, **options)
    for _ in range(3):
        verifier.receive(stage.data_to_send(), 0.0)
        stage.receive(verifier.data_to_send(), 0.0)
    verifier.send(1, SEAT)
    stage.receive(verifier.data_to_send(), 0.0)
    stage.send(1, Seated())
    verifier.receive(stage.data_to_send(), 0.0)
    return verifier, stage


@pytest.mark.parametrize("closer", ["verifier", "stage"])
def test_closing_a_channel_discards_its_unsent_data(closer):
    verifier, stage = connected()
    for job in (1, 2, 3):
        stage.send(1, Passed(job=job, rows=bytes(LARGE)))
    begun = stage.data_to_send(WRITE_BYTES)
    if closer == "stage":
        stage.send(1, Vacate())
    else:
        verifier.send(1, Vacate())
        stage.receive(verifier.data_to_send(), 0.0)
    rest = stage.data_to_send()
    assert LARGE < len(begun + rest) < LARGE + 100
    events = verifier.receive(begun + rest, 0.0)
    assert [type(each.message) for each in events] == ([Passed, Vacate] if closer == "stage" else [])
    assert verifier.open


def test_a_frame_that_outlasts_the_heartbeat_timeout_keeps_the_connection():
    verifier, stage = connected()
    stage.send(1, Passed(job=1, rows=bytes(LARGE)))
    events, now = [], 0.0
    while not events:  # 100 kbit/s
        now += 0.1
        events += verifier.receive(stage.data_to_send(1250), now) + verifier.tick(now)
        if data := verifier.data_to_send():
            events += stage.receive(data, now)
        events += stage.tick(now)
    assert now > 40 and [type(each.message) for each in events] == [Passed]


def test_a_peer_that_has_stopped_still_times_out():
    _, stage = connected()
    stage.send(1, Passed(job=1, rows=bytes(LARGE)))
    assert [type(event) for now in (1.0, 4.0) for event in stage.tick(now)] == [LinkDown]


def test_only_a_backlog_of_other_messages_refuses_new_channels():
    verifier, stage = connected(max_backlog=1000)

    def is_accepted(channel):
        verifier.send(channel, SEAT)
        return bool(stage.receive(verifier.data_to_send(), 0.0))

    stage.send(1, Passed(job=1, rows=bytes(LARGE)))
    assert is_accepted(3)
    verifier.send(0, StatusRequest())
    stage.receive(verifier.data_to_send(), 0.0)
    stage.send(0, Status(document="x" * 2000))
    assert not is_accepted(5)
    (error,) = (each for each in verifier.receive(stage.data_to_send(), 0.0) if isinstance(each.message, Error))
    assert (error.channel, error.message.code) == (5, ErrorCode.OVERLOADED)
    assert is_accepted(7)


@pytest.mark.parametrize("size", [LARGE, WRITE_BYTES // 8])
def test_a_stage_stops_computing_for_a_verifier_that_does_not_read(size):
    offer = ModelOffer(
        role=int(Role.STAGE), name="m", vocabulary_size=9, vocabulary_digest=bytes(32), max_context=64, layers=(1, 2)
    )
    stage = Stage((offer,))
    stage.handle(LinkUp(1, _testing.hello("head", [Role.VERIFIER]), frozenset(), False), 0.0)
    (seat,) = stage.handle(Received(1, 1, SEAT), 0.0)
    stage.handle(Computed(seat.job), 0.0)
    rows, marks, job = Rows(job=0, slots=(0,), parents=(0,), rows=bytes(size)), [], 1
    while effects := stage.handle(Received(1, 1, replace(rows, job=job)), 0.0):
        answers = stage.handle(Computed(effects[0].job, LayersDone(bytes(size), 0.0)), 0.0)
        marks += [each for each in answers if isinstance(each, AfterSent)]
        job += 1
    assert (job - 1) * size == UNANSWERED_ROWS * max(size, WRITE_BYTES)
    assert [type(each) for each in stage.handle(TimerFired(marks[0].key), 0.0)] == [Compute]

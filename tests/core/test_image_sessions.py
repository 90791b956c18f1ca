"""Sessions with images in simulated clusters (spec/images.md)."""

import struct
from dataclasses import replace
from hashlib import sha256

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdplab.simulator.world import ALL_FEATURES
from dsdproto._image_transfer import MAX_CONCURRENT, STALL_TIMEOUT_S, WINDOW, ImageTransfer
from dsdproto._images import rows_of, with_images, with_rows, without_rows
from dsdproto.commit.ledger import Ledger
from dsdproto.commit.records import Founded
from dsdproto.effects import Computed, Received, Refuse, Send
from dsdproto.errors import LocalError, PeerError
from dsdproto.policy._draft_context import without_spans
from dsdproto.registry import DEFAULT_RETENTION_S, CommitProfile, ErrorCode, Feature, Role
from dsdproto.roles.stage import Stage
from dsdproto.roles.work import LayersDone
from dsdproto.state.names import names_from
from dsdproto.wire.codec import decode_payload, encode_payload
from dsdproto.wire.messages import Assign, ImageData, ImageRequest, Passed, Rows, Seat, Verdict
from dsdproto.wire.parameters import Parameters, encode_parameters
from tests.core.contracts import image, sent_messages, with_pictures
from tests.support.simulated_cluster import TARGET, Cluster, contract, holds, target_only


def two_verifiers(**link):
    cluster = Cluster()
    cluster.leader_node()
    for name in ("one", "two"):
        cluster.target(name, leads=False)
        cluster.world.connect("leader", name, 0.001, **link)
    return cluster


def run(cluster, image_contract, **options):
    session = cluster.open(image_contract, **options)
    cluster.finish(session)
    return cluster.check(session, image_contract)


@pytest.mark.parametrize("followers", [0, 1])
def test_stream_survives_verifier_crash(followers):
    cluster = two_verifiers()
    cluster.drafter("drafter", 0.8, leader="leader")
    image_contract = with_pictures(image(1), image(2, 120), temperature=0.8)
    session = cluster.open(image_contract, leader="leader", followers=followers)
    cluster.finish(until=lambda: len(cluster.streams[session]) > 20)
    cluster.world.crash(sent_messages(cluster, Verdict)[-1][0])
    cluster.finish(session)
    cluster.check(session, image_contract)
    assert {each[0] for each in sent_messages(cluster, ImageRequest)} == {"leader", "one", "two"}


def test_stream_survives_leader_crash():
    cluster = Cluster()
    for name in "abc":
        cluster.target(name, votes=True)
    for pair in ("ab", "ac", "bc"):
        cluster.world.connect(*pair, cluster.delay)
    image_contract = with_pictures(image(1), commit=CommitProfile.QUORUM)
    session = cluster.open(image_contract, leader="a")
    cluster.finish(until=lambda: len(cluster.streams[session]) > 20)
    cluster.world.crash("a")
    cluster.resume(session, "c")
    cluster.finish(session)
    cluster.check(session, image_contract)


def test_voter_record_restores_rows():
    image_contract = with_pictures(image(1), image(2, 120))
    record = Founded(session=bytes(16), contract=image_contract, group=bytes(32), image_rows=rows_of(image_contract))
    ledger = Ledger.founded(decode_payload(Founded, encode_payload(record)), (bytes(32),))
    assert [each.data for each in ledger.contract.images] == [each.data for each in image_contract.images]
    with pytest.raises(LocalError):
        with_rows(image_contract, rows_of(image_contract)[::-1])


def test_prefix_cache_matches_only_the_same_picture():
    cluster = Cluster()
    cluster.target(keeps=True, shares=True)
    first = with_pictures(image(1, 20))
    other = with_pictures(image(2, 20))
    assert target_only(first) != target_only(other)
    run(cluster, first)
    assert run(cluster, other).stats.cached == 20
    assert run(cluster, replace(first, prompt=(*first.prompt, 8, 9))).stats.cached >= 250
    assert len(sent_messages(cluster, ImageData)) == 2


def test_penalties_count_placeholders():
    cluster = Cluster()
    cluster.target()
    parameters = encode_parameters(Parameters(repetition=2 << 16))
    run(cluster, replace(with_pictures(image(1)), parameters=parameters))


def test_older_verifiers_serve_only_text():
    cluster = two_verifiers(features=ALL_FEATURES - {Feature.IMAGES})
    session = cluster.open(with_pictures(image(1)), leader="leader")
    cluster.finish(session)
    assert cluster.ends[session].code == ErrorCode.PARAMETERS_UNSUPPORTED
    run(cluster, contract(), leader="leader")


def test_damaged_rows_fail_only_their_session():
    cluster = Cluster()
    cluster.target()
    session = cluster.open(with_pictures(replace(image(1), data=image(2).data)))
    run(cluster, with_pictures(image(1)))
    assert cluster.ends[session].code == ErrorCode.CONTRACT_INVALID
    assert not cluster.world.nodes["target"].machine.roles[Role.LEADER].sessions


def test_block_names_cover_digests():
    picture = image(1, 70)
    block = struct.pack(">64I", *[7] * 64)
    first = sha256(bytes(32) + block).digest()
    second = sha256(first + block + struct.pack(">I", 6) + picture.digest).digest()
    third = sha256(second + block).digest()
    assert list(names_from(bytes(32), with_images((7,) * 200, [picture]))) == [first, second, third]


@given(st.lists(st.builds(range, st.integers(0, 10), st.integers(10, 20)) | st.just(range(3, 5))))
def test_without_spans(spans):
    expected = tuple(at for at in range(20) if not any(at in span for span in spans))
    assert without_spans(tuple(range(20)), spans) == expected


def request(receiver, image_contract, channel=1, now=0.0):
    assign = Assign(session=bytes(16), contract=without_rows(image_contract), committed=(), domain=b"d" * 32)
    receiver.receive(Received(0, channel, assign), now)


def transfer(receiver, image_contract, channel=1, now=0.0):
    """Return the contract that the receiver's role gets, and the bytes that were sent."""
    sender = ImageTransfer()
    sender.offer((0, channel), image_contract.images)
    request(receiver, image_contract, channel, now)
    sent = 0
    while not (ready := receiver.advance(now)):
        requests = [each.message for each in receiver.taken() if isinstance(each, Send)]
        assert 0 < len(requests) <= WINDOW
        for each in requests:
            sender.receive(Received(0, channel, each), now)
            (reply,) = sender.taken()
            sent += len(reply.message.data)
            receiver.receive(Received(0, channel, reply.message), now)
    return ready[0].message.contract, sent


@given(st.lists(st.tuples(st.integers(0, 2), st.sampled_from([1, 256, 257, 2500])), min_size=1, max_size=3))
def test_each_distinct_image_is_sent_once(shapes):
    image_contract = with_pictures(*[image(seed, 64 * at, 8, hidden) for at, (seed, hidden) in enumerate(shapes)])
    received, sent = transfer(ImageTransfer(), image_contract)
    assert rows_of(received) == rows_of(image_contract)
    assert sent == sum(128 * hidden for _, hidden in set(shapes))


@pytest.mark.parametrize(("limit_s", "expiry_s"), [(0, 0), (60, 60), (86_400, DEFAULT_RETENTION_S)])
def test_cached_rows_expire(limit_s, expiry_s):
    receiver = ImageTransfer(max_retention_s=limit_s)
    image_contract = with_pictures(image(1))
    assert [transfer(receiver, image_contract, channel)[1] for channel in (1, 3)] == [800, 0 if limit_s else 800]
    receiver.timer_fired(expiry_s)
    assert transfer(receiver, image_contract, 5, expiry_s)[1] == 800


def test_cached_digest_does_not_match_another_shape():
    receiver = ImageTransfer()
    transfer(receiver, with_pictures(image(1)))
    with pytest.raises(PeerError) as caught:
        transfer(receiver, with_pictures(replace(image(1), height=5, width=20)), 3)
    assert caught.value.code == ErrorCode.CONTRACT_INVALID


def test_stalled_download_yields_to_the_next():
    receiver = ImageTransfer()
    *stalled, last = channels = range(1, 2 * MAX_CONCURRENT + 2, 2)
    for channel in channels:
        request(receiver, with_pictures(image(channel)), channel)
    receiver.advance(0.0)
    assert [each.channel for each in receiver.taken() if isinstance(each, Send)] == stalled
    receiver.advance(STALL_TIMEOUT_S)
    expected = [*((Refuse, channel) for channel in stalled), (Send, last)]
    assert [(type(each), each.channel) for each in receiver.taken()] == expected


def test_concurrent_sessions_fetch_an_image_once():
    receiver, picture = ImageTransfer(), image(1)
    for channel in (1, 3):
        request(receiver, with_pictures(picture), channel)
    receiver.advance(0.0)
    receiver.receive(Received(0, 1, ImageData(data=picture.data)), 0.0)
    assert [each.channel for each in receiver.advance(0.0)] == [1, 3]
    assert [each.channel for each in receiver.taken() if isinstance(each, Send)] == [1]


def test_slow_download_lasts_while_it_progresses():
    receiver = ImageTransfer()
    pictures = [image(number, 10 * number, side=2) for number in range(3)]
    request(receiver, with_pictures(*pictures), 1)
    receiver.advance(0.0)
    for number, picture in enumerate(pictures, 1):
        now = 0.9 * STALL_TIMEOUT_S * number
        receiver.advance(now)
        receiver.receive(Received(0, 1, ImageData(data=picture.data)), now)
    (opening,) = receiver.advance(now)
    assert rows_of(opening.message.contract) == b"".join(each.data for each in pictures)


def test_link_memory_is_bounded():
    receiver = ImageTransfer()
    image_contract = with_pictures(replace(image(1), height=64, width=64, hidden=8192))
    for channel in range(8):
        request(receiver, image_contract, channel)
    with pytest.raises(PeerError) as caught:
        request(receiver, image_contract, 8)
    assert caught.value.code == ErrorCode.OVERLOADED
    receiver.close((0, 0))
    request(receiver, image_contract, 9)


def test_stage_computes_whole_runs_and_answers_abandoned_ones():
    stage = Stage((holds(4, 16),))
    seat = Seat(model=f"tm-1:{TARGET}", first=4, last=16, slots=8, max_context=8)
    (allocation,) = stage.handle(Received(0, 1, seat), 0.0)
    stage.handle(Computed(allocation.job, None), 0.0)

    def send(job, slot, ahead):
        coordinates = struct.pack(">4I", slot, slot, slot, ahead)
        rows = Rows(job=job, slots=(slot,), parents=(0,), rows=bytes([job]), coordinates=coordinates)
        return stage.handle(Received(0, 1, rows), 0.0)

    assert send(1, slot=0, ahead=1) == []
    assert send(2, slot=0, ahead=1) == [Send(0, 1, Passed(job=1, rows=b"\0", compute_us=0))]
    (compute,) = send(3, slot=1, ahead=0)
    assert (compute.work.slots, compute.work.rows) == ((0, 1), b"\2\3")
    replies = stage.handle(Computed(compute.job, LayersDone(b"ab", 0.0)), 0.0)
    assert [(each.message.job, each.message.rows) for each in replies] == [(2, b"a"), (3, b"b")]

"""The conformance suite's mock peers track channels and answer PINGs, so that they never fail a correct node."""

import random

import pytest
import trio
import trio.testing

from conformance.case import load
from conformance.live._extensions.placement import QUIET_S, answer_status
from conformance.live._kit.hello import hello_of
from conformance.live._kit.peer import Peer
from conformance.reach.pki import Authority
from conformance.trial import Trial
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire import messages as m
from dsdproto.wire.codec import decode_message, encode_payload, type_of
from dsdproto.wire.frames import Frame, FrameDecoder
from tests.support.simulated_cluster import contract

ERROR = m.Error(code=int(ErrorCode.COMPUTE_FAILED), clause="V-9", text="failed")
ASSIGN = m.Assign(session=bytes(16), contract=contract(), committed=())
ASSIGNED = m.Assigned(model="test", profile=bytes(32), profile_text="", max_nodes=1, max_context=100)


def frame(channel, message):
    return Frame(type_of(message), channel, encode_payload(message))


def mock_verifier():
    """Return a mock verifier that allows one channel and has received READY, and the node's end of its stream."""
    identity = Authority.new().identity("suite")
    hello = hello_of(identity, random.Random(1), (Role.VERIFIER,), max_channels=1)
    mock_end, node_end = trio.testing.memory_stream_pair()
    peer = Peer("verifier", Trial(next(iter(load())), seed=1), mock_end, identity, hello)
    peer.judge.taken(frame(0, m.Ready(negotiated=bytes(32))))  # Feed the protocol checker a frame from the node.
    return peer, node_end


@pytest.mark.parametrize("unchecked", [False, True])
@pytest.mark.parametrize(
    ("sent", "received", "violated"),
    [(ASSIGNED, m.Release(), None), (ASSIGNED, ERROR, None), (ERROR, None, None), (ASSIGNED, None, "CH-5")],
    ids=["node-releases", "node-fails", "mock-refuses", "still-open"],
)
def test_only_open_channels_count_against_max_channels(sent, received, violated, unchecked):
    """The node opens channel 2, then 4. That exceeds the limit of one (clause CH-5) only if channel 2 is still open.

    In between, the mock replies with `sent`, with or without validating it, and the node may send `received`.
    """

    async def main():
        peer, _ = mock_verifier()
        checker = peer.judge
        checker.taken(frame(2, ASSIGN))
        await peer.send(sent, 2, wild=unchecked)
        if received is not None:
            checker.taken(frame(2, received))
        assert checker.violation is None
        checker.taken(frame(4, ASSIGN))
        return checker.violation and checker.violation.finding.clause

    assert trio.run(main) == violated


def test_ping_at_the_status_deadline_is_answered():
    """A PING that arrives just as the mock switches from manual back to automatic replies still gets its PONG."""
    clock = trio.testing.MockClock()

    async def main():
        peer, node = mock_verifier()
        peer.manual = True  # Disable automatic replies.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer_status, peer, "{}")
            await trio.testing.wait_all_tasks_blocked()
            clock.jump(QUIET_S)
            await peer._take(frame(0, m.Ping(sequence=7)))
        await peer.stream.send_eof()
        return [decode_message(each) for each in FrameDecoder(1024).feed(await node.receive_some())]

    assert trio.run(main, clock=clock) == [m.Pong(sequence=7)]


TREE = m.Verify(round=1, position=3, base=bytes(16), tokens=(4, 5), parents=b"\0\0")


@pytest.mark.parametrize("unchecked", [False, True])
@pytest.mark.parametrize(
    ("received", "violated"),
    [
        ([(2, TREE)], "C-10"),
        ([(2, m.Follow(position=3, base=bytes(16), tokens=(4,)))], "C-17"),
        ([(0, m.Offers(models=()))], "C-17"),
        ([(2, ERROR), (2, m.Release())], "CH-8"),
    ],
    ids=["field", "message", "connection-message", "after-closing"],
)
def test_invalid_message_of_a_mock_does_not_excuse_the_node(received, violated, unchecked):
    """No feature is negotiated. These rules do not depend on what the mock has sent on the channel."""

    async def main():
        peer, _ = mock_verifier()
        peer.judge.taken(frame(2, ASSIGN))
        await peer.send(ASSIGNED, 2, wild=unchecked)
        for channel, message in received:
            peer.judge.taken(frame(channel, message))
        return peer.judge.violation and peer.judge.violation.finding.clause

    assert trio.run(main) == violated

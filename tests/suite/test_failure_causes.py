"""A failure shows the messages that led to it, and a mistake of the suite is not blamed on the node."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from conformance._last_messages import last_messages
from conformance.case import load
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.live.drafting import attach
from conformance.runner import Options, Runner
from conformance.verdict import Verdict
from conformance.wirelog import MAX_ENTRIES, WireLog
from dsdproto.registry import ErrorCode
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Advance, Attach, Attached, Close, Ping, Propose, Resume
from tests.suite.nodejs_example import EXAMPLE, needs_node


@pytest.fixture(scope="module")
def run():
    with ExecAdapter(["node", str(EXAMPLE / "main.mjs"), "--minimal", "drafter"]) as adapter:
        case = load()["drafter/attached-first"]
        yield lambda check: Runner(adapter, Options(seed=1)).run([replace(case, check=check)])[0].outcome


@needs_node
def test_failure_names_the_last_message_and_the_connection_error(run):
    async def check(t):
        peer = await t.connect()
        await peer.send(Resume(session=bytes(16), position=3, digest=bytes(32)), 1)
        await peer.refused(1, "C-9", ErrorCode.ROLE_UNSUPPORTED)

    outcome = run(check)
    sent, received = outcome.last_messages
    assert (outcome.verdict, outcome.findings[0].clause) == (Verdict.FAIL, "C-9")
    assert "ERROR MESSAGE_UNKNOWN (R-1)" in outcome.findings[0].got
    assert "RESUME on channel 1" in sent
    assert "ERROR on channel 0: code MESSAGE_UNKNOWN" in received


@needs_node
@pytest.mark.parametrize(("deliberate", "verdict"), [(False, Verdict.ERROR), (True, Verdict.FAIL)])
def test_refused_mistake_of_the_suite_is_a_suite_error(run, deliberate, verdict):
    """The case sends an illegal ADVANCE. Unless it flags that as deliberate, the suite takes the blame."""

    async def check(t):
        attachment = await attach(await t.connect(), await t.session(), await t.model(), credit=0)
        await attachment.peer.send(Advance(position=9999, ref=0, tokens=()), attachment.channel, wild=deliberate)
        await attachment.peer.expect(Propose, attachment.channel, "D-7")

    assert run(check).verdict is verdict


@needs_node
def test_tolerated_mistake_of_the_suite_is_recorded(run):
    async def check(t):
        peer = await t.connect(features=())
        session = await t.session()
        message = Attach(session=session.id, contract=session.contract, committed=(), credit=0, window=1, width=4)
        await peer.expect(Attached, await peer.open(message), "D-14")

    outcome = run(check)
    assert outcome.verdict is Verdict.PASS
    assert [text.partition(":")[0] for text in outcome.suite_violations] == ["C-10"]


def test_last_message_survives_a_full_log_and_later_heartbeats():
    log = WireLog(lambda: 0.0)
    ping = encode_message(0, Ping(sequence=1))
    for data in [*[ping] * MAX_ENTRIES, encode_message(3, Close()), ping]:
        log.sent("client", data)
    expected = ["client last sent: CLOSE on channel 3: no fields", "client received:  no response"]
    assert last_messages(log.recent) == expected


@given(st.binary(min_size=1), st.binary(min_size=1))
def test_arbitrary_bytes_can_be_described(sent, received):
    log = WireLog(lambda: 0.0)
    log.sent("peer", sent, "malformed")
    log.received("peer", received)
    assert "(malformed)" in last_messages(log.recent)[0]

"""Cases for assisted prefill (section 14.11): a stage returns its layers' state, and a verifier can act as a stage.

A stage computes a range of a model's layers for a verifier (the head). The head reserves the range with SEAT and sends
activations in ROWS. The stage replies with their KV state in KEPT, if requested, and then its output in PASSED.
"""

from __future__ import annotations

from collections.abc import Sequence

from conformance.live._kit.client import run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import LAYERS_FEATURES, MockHead, RowInput, chain, offer_of, reserve_stage
from conformance.live._kit.peer import described
from conformance.live._kit.register import live_case
from conformance.live._kit.verifier import mock_verifier
from conformance.verdict import Failed, Unsupported
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Error, Kept, Passed, Seat, Seated, Vacate

ASSIST_FEATURES = (*LAYERS_FEATURES, int(Feature.PREFILL), int(Feature.ASSIST))
REFUSALS = (ErrorCode.MODEL_UNAVAILABLE, ErrorCode.CONTEXT_TOO_LONG, ErrorCode.OVERLOADED, ErrorCode.COMPUTE_FAILED)


async def _expect_state(t: LiveHarness, head: MockHead, positions: Sequence[RowInput]) -> None:
    """Check that the stage sends the KV state of ``positions`` (KEPT), followed by the correct output (PASSED)."""
    got = b""
    while not isinstance((arrival := await head.peer.anything(head.channel, "PF-1", "KEPT")).message, Passed):
        if not isinstance(arrival.message, Kept):
            reason = "a pipeline stage sends another message where its KV state (KEPT) is due"
            raise Failed("PF-1", reason, "KEPT", described(arrival.message))
        got += arrival.message.state
    head.peer.put_back(arrival)
    await head.answered()  # Check the output in the next PASSED.
    # Each layer of the test model TM-1 stores the same state: one 64-bit context value per position (PF-2).
    expected = b"".join([head.contexts[slot].to_bytes(8, "big") for slot, _, _ in positions]) * (head.last - head.first)
    t.trial.expect("PF-1", "the KV state sent before PASSED has the wrong size in bytes", len(expected), len(got))
    t.trial.expect("PF-2", "KEPT carries the wrong KV state for its positions", expected, got)


@live_case("stage/hands-over-state", "KEPT precedes PASSED exactly for those ROWS that request state", "PF-1", "PF-2",
           serial="seat", needs=("PREFILL", "LAYERS"))  # fmt: skip
async def returns_kv_state(t: LiveHarness) -> None:
    first, last = (await offer_of(t)).layers or (0, 1)
    peer = await t.connect(Role.VERIFIER, features=(*LAYERS_FEATURES, int(Feature.PREFILL)))
    head = await reserve_stage(t, peer, first=min(first + 1, last - 1))
    # Four batches of (KV slot, parent's slot, token). The third requests no KV state, so it must get none.
    batches = chain([11, 22, 33]), [(9, 2, 44), (4, 9, 55)], [(5, 4, 66)], [(6, 5, 77)]
    for positions, state in zip(batches, (1, 1, None, 1)):
        await head.ask(positions, state=state)  # Send ROWS without waiting for the output.
    for positions in (batches[0], batches[1], [], batches[3]):
        await _expect_state(t, head, positions)


@live_case("stage/restores-state", "A stage continues from KV state that it was sent", "PF-7", serial="seat",
           since="draft-6", needs=("RESTORE", "PREFILL", "LAYERS"))  # fmt: skip
async def restores_kv_state(t: LiveHarness) -> None:
    peer = await t.connect(Role.VERIFIER, features=(*LAYERS_FEATURES, int(Feature.PREFILL), int(Feature.RESTORE)))
    head = await reserve_stage(t, peer)
    await head.compute(chain([11, 22, 33]))
    state = b"".join([head.contexts[slot].to_bytes(8, "big") for slot in range(3)]) * (head.last - head.first)
    # The same text in other slots, which the stage has never computed.
    copy = [(7, 7, 11), (5, 7, 22), (6, 5, 33)]
    await head.ask(copy, rows=state, restore=1, quiet=1)  # Import the KV state, and request no output.
    arrival = await peer.anything(head.channel, "PF-7", "PASSED")
    if isinstance(arrival.message, Error) and arrival.message.code == ErrorCode.COMPUTE_FAILED:
        raise Unsupported("the stage's model cannot import KV state")
    peer.put_back(arrival)
    await head.answered()
    # Tokens after the imported positions must give the output that the mock computes locally.
    await head.ask([(8, 6, 44), (9, 5, 55)])
    expected = b"".join([row.to_bytes(8, "big") for row in head.due.pop()[1]])
    passed = await peer.expect(Passed, head.channel, "PF-7")
    t.trial.expect("PF-7", "the rows that follow restored positions are wrong", expected, passed.rows)
    await head.ask(copy, rows=state, restore=1)  # An import that requests output is invalid.
    answer = (await peer.anything(head.channel, "PF-7", "ERROR")).message
    if not isinstance(answer, Error) or answer.code != ErrorCode.MESSAGE_INVALID:
        raise Failed("PF-7", "ROWS with `restore` but no `quiet` is accepted", "MESSAGE_INVALID", described(answer))


@live_case("leader/assist", "No other machine may help with the prefill of a session that allows no followers", "PF-5",
           needs=("ASSIST",))  # fmt: skip
async def remote_prefill_needs_permission(t: LiveHarness) -> None:
    # A mock verifier records the leader's ASSIGN messages for a session that allows no followers (standby verifiers).
    verifier = await mock_verifier(t, t.own_model(), connect={"features": (1, 3, 5, int(Feature.ASSIST))})
    await run_stream(t, solo_session(t, max_tokens=4))
    reason = "ASSIGN must have `assist` 0 if the session allows no standby verifiers"
    t.trial.expect("PF-5", reason, {0}, {assign.assist for assign in verifier.assigns})


@live_case("verifier/assists", "A verifier serves or refuses SEAT in the same way as a stage", "PF-6",
           needs=("ASSIST", "PREFILL", "LAYERS"))  # fmt: skip
async def verifier_acts_as_stage(t: LiveHarness) -> None:
    model = await t.model()
    if not model.known:
        raise Unsupported("the suite can only check the layers of its test model TM-1 (S-TM1-6)")
    offer, positions = model.offer(4096), chain([11, 22, 33])
    peer = await t.connect(Role.VERIFIER, features=ASSIST_FEATURES, models=(offer,))
    channel = await peer.open(Seat(model=model.name, first=8, last=16, slots=8, max_context=8))
    answer = (await peer.anything(channel, "PF-6", "SEATED")).message
    # PF-6 allows a verifier to refuse, or to withdraw with VACATE at any time.
    if isinstance(answer, Vacate) or (isinstance(answer, Error) and answer.code in REFUSALS):
        return
    if not isinstance(answer, Seated):
        raise Failed("PF-6", "SEAT (a request to run layers) gets an invalid answer", "SEATED", described(answer))
    head = MockHead(peer, channel, offer, 8, 16)
    await head.ask(positions, state=1)
    arrival = await peer.anything(channel, "PF-1", "KEPT")
    if not isinstance(arrival.message, Vacate):  # It may withdraw to serve another case's session.
        peer.put_back(arrival)
        await _expect_state(t, head, positions)

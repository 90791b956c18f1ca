"""Cases that detect integer truncation: a counter that is correct only in its low 8, 16, 31 or 32 bits is refused.

Each setup function brings the node to a state in which it expects one message, and returns that message unsent.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from conformance.live._kit.client import open_stream, quorum_session, solo_session
from conformance.live._kit.dimensions import BOUNDARIES, COUNTERS, WITH_VOTERS, register
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import reserve_stage
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.serving import serve
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.links import connect_silent_peer
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import disconnect, lock_voters, open_group
from conformance.live._kit.register import TESTED_ROLES
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire import cbor
from dsdproto.wire import messages as m
from dsdproto.wire.codec import encode_payload, type_of
from dsdproto.wire.schema import SPECS

Pending = tuple[Peer, int, Any]
"""A link, a channel, and a message that would be valid on it now."""
Setup = Callable[[LiveHarness], Awaitable[Pending]]
HIGH_BITS = (*BOUNDARIES.values(), 1 << 32)


async def _pong(t: LiveHarness) -> Pending:
    peer, _ = await connect_silent_peer(t)
    ping = await peer.expect(m.Ping, 0, "H-1")
    return peer, 0, m.Pong(sequence=ping.sequence)


async def _opened(t: LiveHarness) -> Pending:
    server = await serve(t)  # A mock leader that has received the client's OPEN.
    return server.peer, server.channel, server.opened_of()


async def _block(t: LiveHarness) -> Pending:
    """Accept a client's session as a mock leader, and build the first BLOCK of output tokens."""
    server = await serve(t)
    await server.start()
    return server.peer, server.channel, server.block_of()


async def _advance(t: LiveHarness) -> Pending:
    """Attach a paused drafter to a session, and build an ADVANCE that appends one token."""
    session = await t.session()
    attachment = await attach(await t.connect(), session, await t.model(), credit=0)
    return attachment.peer, attachment.channel, m.Advance(position=session.position + 1, ref=0, tokens=(5,))


async def _advance_with_ref(t: LiveHarness) -> Pending:
    """Build an ADVANCE that accepts the drafter's latest draft token by its number."""
    session = await t.session(max_tokens=60)
    attachment = await attach(await t.connect(), session, await t.model(), credit=1)
    await attachment.gather(1)  # Wait for one draft token.
    return (
        attachment.peer,
        attachment.channel,
        m.Advance(position=session.position + 1, ref=len(attachment.nodes), tokens=()),
    )


async def _verify(t: LiveHarness) -> Pending:
    """Assign a session to the verifier, and build its first VERIFY."""
    assignment = await assign(await t.connect(), await t.session())
    return assignment.peer, assignment.channel, assignment.request()


async def _verdict(t: LiveHarness) -> Pending:
    """As a mock verifier, build the reply to the leader's first VERIFY: no drafts, only the target's next token."""
    session = solo_session(t)
    peer = await t.connect(Role.VERIFIER, models=(session.model.offer(),))
    await open_stream(t, session)
    channel, _ = await peer.opening(m.Assign, "L-1", lambda message: message.session == session.id)
    await peer.send(MockVerifier(t, peer, session.model).assigned(), channel)
    await peer.expect(m.Verify, channel, "L-6")
    expected = session.walk(())
    return (
        peer,
        channel,
        m.Verdict(round=1, accepted=0, token=expected.own, digest=expected.digest[:16], margin=expected.margin),
    )


async def _vote(t: LiveHarness) -> Pending:
    """Let the leader replicate one block, and build a mock voter's acknowledgment of it."""
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
    _, voter, _ = await open_group(t, quorum_session(t))
    verifier.allow(1)
    prepare = await voter.expect(m.Prepare, "Q-33")
    return voter.peer, voter.channel, m.Vote(view=prepare.view, height=prepare.height, digest=prepare.digest)


async def _prepare(t: LiveHarness) -> Pending:
    """As a mock leader, build a PREPARE that appends one token to the voter's log."""
    group = await make_group(t)
    leader = await group.lead()  # Send ENLIST as the leader of election term 0.
    return leader.peer, leader.channel, leader.prepare_of(group.session.prompt, (5,))


async def _commit(t: LiveHarness) -> Pending:
    """Append one block to the voter's log, and build the COMMIT for it."""
    group = await make_group(t)
    leader = await group.lead()
    await leader.prepare(group.session.prompt, (5,))
    return leader.peer, leader.channel, leader.commit_of()


async def _rows(t: LiveHarness) -> Pending:
    """Reserve a pipeline stage, and build a ROWS with the hidden state of token 5 for KV cache slot 0."""
    head = await reserve_stage(t)
    return head.peer, head.channel, head.make_request([(0, 0, 5)])


async def refuses_wrong_high_bit(t: LiveHarness, *, setup: Setup, field: str, clause: str, code: ErrorCode) -> None:
    """Flip each high bit of ``field`` in an otherwise valid message, and expect the error ``code``."""
    if setup is _vote:
        await lock_voters(t)
    await t.hello()
    for bit in HIGH_BITS:
        earlier = len(t.peers)
        t.forget_own_model()
        peer, channel, message = await setup(t)
        key = next(each.key for each in SPECS[type(message)].fields if each.name == field)
        item: Any = cbor.decode(encode_payload(message))
        item[key] ^= bit
        await peer.frame(type_of(message), channel, cbor.encode(item), f"`{field}` is off by {bit}")
        codes = (code, ErrorCode.MESSAGE_INVALID) if bit > m.U32 else (code,)  # E-9
        await peer.refused(channel, clause, *codes)
        for used in t.peers[earlier:]:
            if not used.ended:
                await disconnect(used)


# Columns: role under test, setup, message field, violated clause, expected error.
FIELDS: tuple[tuple[Role, Setup, str, str, ErrorCode], ...] = (
    *((role, _pong, "PONG.sequence", "H-2", ErrorCode.MESSAGE_UNEXPECTED) for role in TESTED_ROLES),
    (Role.CLIENT, _opened, "OPENED.position", "S-7", ErrorCode.PREFIX_UNKNOWN),
    (Role.CLIENT, _block, "BLOCK.position", "S-8", ErrorCode.ADVANCE_INVALID),
    (Role.DRAFTER, _advance, "ADVANCE.position", "D-7", ErrorCode.ADVANCE_INVALID),
    (Role.DRAFTER, _advance_with_ref, "ADVANCE.ref", "D-7", ErrorCode.ADVANCE_INVALID),
    (Role.VERIFIER, _verify, "VERIFY.round", "V-2", ErrorCode.MESSAGE_INVALID),
    (Role.VERIFIER, _verify, "VERIFY.position", "V-4", ErrorCode.PREFIX_UNKNOWN),
    (Role.LEADER, _verdict, "VERDICT.round", "V-2", ErrorCode.VERDICT_INVALID),
    (Role.LEADER, _vote, "VOTE.view", "Q-24", ErrorCode.LEDGER_MISMATCH),
    (Role.LEADER, _vote, "VOTE.height", "Q-24", ErrorCode.LEDGER_MISMATCH),
    (Role.VOTER, _prepare, "PREPARE.view", "Q-21", ErrorCode.LEDGER_MISMATCH),
    (Role.VOTER, _prepare, "PREPARE.position", "Q-22", ErrorCode.LEDGER_MISMATCH),
    (Role.VOTER, _commit, "COMMIT.view", "Q-21", ErrorCode.LEDGER_MISMATCH),
    (Role.VOTER, _commit, "COMMIT.height", "Q-39", ErrorCode.LEDGER_MISMATCH),
    (Role.VOTER, _commit, "COMMIT.position", "Q-39", ErrorCode.LEDGER_MISMATCH),
    (Role.STAGE, _rows, "ROWS.job", "LY-4", ErrorCode.MESSAGE_INVALID),
)

for _role, _setup, _path, _clause, _code in FIELDS:
    _message, _field = _path.split(".")
    register(
        COUNTERS,
        _role,
        f"{_message.lower()}-{_field}-alias",
        f"`{_field}` in {_message} is refused if only its low bits are correct",
        f"{_clause} R-5",
        partial(refuses_wrong_high_bit, setup=_setup, field=_field, clause=_clause, code=_code),
        bracket=True,
        **(WITH_VOTERS if _setup is _vote else {}),
    )

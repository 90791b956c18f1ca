"""Cases on how a client reports streams with a valid, invalid or missing END. The suite acts as the leader."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

from conformance.chaos._clients import client_config
from conformance.chaos._single_voter import PeerConnector
from conformance.chaos.registering import chaos_case
from conformance.chaos.town import Node
from conformance.chaos.town import Town as ChaosCluster
from conformance.live._kit.defects import AFTER_FATAL_FRAME, UNKNOWN_KEY, damaged, encode_with
from conformance.live._kit.leader.serving import MockServer, serve_over
from conformance.live._kit.sessions import Session, flip_last_bit
from conformance.reach._responses import outcomes_of
from conformance.verdict import Failed, Inconclusive, Skipped, Wrong
from dsdproto.registry import ErrorCode, Finish, Role
from dsdproto.wire.messages import Contract, End, Error

PROMPT, STOPS = (11, 22, 33), (20, 33)
"""The prompt ends with a stop token, which must not end the stream."""
FULL, STOPPED = (5, 6, 7), (5, STOPS[0])  # Streams that end at max_tokens and at a stop token.
LEADER_ERROR = Error(code=int(ErrorCode.VERIFIER_LOST), clause="L-4", text="made up by the suite")
VALID_END, HANG_UP = "a valid END", "a lost link"
WRONG_ENDS = ("an END with a flipped digest bit", "an END at the wrong position", "an END without the last token")
ENDINGS = (  # Pairs of the tokens to send and how the mock leader then ends the stream.
    (FULL, VALID_END), (STOPPED, VALID_END), *((FULL, ending) for ending in WRONG_ENDS),
    (FULL, "ERROR"), (FULL, HANG_UP), (STOPPED, HANG_UP),
)  # fmt: skip


def _final_message(session: Session, ending: str) -> End | Error:
    if session.tokens[-1] in session.contract.stop_tokens:
        finish = Finish.STOP_TOKEN
    else:
        finish = Finish.LENGTH if len(session.committed) == session.contract.max_tokens else Finish.CONTEXT_FULL
    end = End(finish=int(finish), position=session.position, digest=session.digest)
    wrong = (
        replace(end, digest=flip_last_bit(end.digest)),
        replace(end, position=end.position + 1),
        replace(end, position=end.position - 1, digest=session.digest_of(session.tokens[:-1])),
    )
    return {VALID_END: end, **dict(zip(WRONG_ENDS, wrong))}.get(ending, LEADER_ERROR)


async def _client(t: ChaosCluster) -> Node:
    request = client_config(t.session(prompt=PROMPT, max_tokens=len(FULL))) | {"stop_tokens": list(STOPS)}
    return await t.node("k", Role.CLIENT, session=request)


def _need_stop_tokens(contract: Contract) -> None:
    """Raise Skipped unless OPEN has what the adapter was asked for. Only the contract on the wire binds the client."""
    if tuple(contract.stop_tokens) != STOPS or contract.max_tokens < len(FULL):
        raise Skipped("the client's OPEN lacks the stop tokens or the length that `start` configured")


async def _start_stream(t: ChaosCluster, client: Node) -> MockServer:
    """Connect a new mock leader, and respond to the client's OPEN."""
    name = f"leader{len(t.peers) + 1}"
    peer = await t.link(await t.wire(f"{name}->k", client), Role.LEADER, identity=t.pool.authority.identity(name))
    if peer is None:
        raise Inconclusive("could not connect to the client")
    server = await serve_over(cast(Any, t), peer)
    await server.start()
    return server


async def _deliver(server: MockServer, tokens: tuple[int, ...]) -> None:
    for start in range(0, len(tokens), 256):
        block = server.block_of(tokens=tokens[start : start + 256])
        await server.say(block)
        server.session.extend(block.tokens)


@chaos_case(
    "client-minds-stop-tokens", "A client refuses tokens after any of its stop tokens, in the same BLOCK or the next",
    "S-8", role=Role.CLIENT,
)  # fmt: skip
async def client_enforces_stop_tokens(t: ChaosCluster) -> None:
    """Send tokens after each stop token. This relies on the suite configuring the client's stop tokens."""
    client = await _client(t)
    for stop in STOPS:
        for first, second in (((5,), (stop, 6)), ((5, stop), (6,))):
            server = await _start_stream(t, client)
            _need_stop_tokens(server.session.contract)
            await _deliver(server, first)
            peer, channel = server.peer, server.channel
            await peer.alive("S-8")
            t.trial.expect("S-8", "the client refused a valid BLOCK", [], peer.waiting(channel))
            # Deliberately invalid, so exempt from the suite's own checks.
            await peer.send(server.block_of(tokens=second), channel, "wrong by S-8", wild=True)
            await peer.refused(channel, "S-8", ErrorCode.ADVANCE_INVALID)


@chaos_case(
    "client-stop-tokens-after-resume", "A resumed client refuses tokens that follow a stop token",
    "S-8", "Q-53", role=Role.CLIENT, since="draft-6",
)  # fmt: skip
async def stop_tokens_after_resume(t: ChaosCluster) -> None:
    """Level 3 can test this only if the client has stop tokens by default."""
    connector = PeerConnector(t, await t.wire("suite->k", await _client(t)))
    for before, after in ((STOPPED, (6,)), ((5,), (STOPS[1], 6))):
        number = len(t.peers)
        voter, leader = (t.pool.authority.identity(f"{name}{number}") for name in ("voter", "leader"))
        group = leader.node_id + voter.node_id + t.rng.randbytes(32)
        peer = await connector.connect(Role.LEADER, Role.VOTER, identity=leader, name=leader.name)
        server = await serve_over(cast(Any, t), peer, quorum=True, group=group)
        _need_stop_tokens(server.session.contract)
        server.voter = await connector.connect(Role.VOTER, identity=voter, name=voter.name)
        await server.start()
        await _deliver(server, before)
        await server.interrupt()  # Drop the leader, so that the client resumes at a voter.
        await server.start()
        await server.say(server.block_of(tokens=after), remark="violates S-8", wild=True)
        await server.peer.refused(server.channel, "S-8", ErrorCode.ADVANCE_INVALID)


@chaos_case(
    "client-tells-the-end", "A client reports a stream as complete only after a valid END", "S-10", "S-9",
    "S-2", role=Role.CLIENT,
)  # fmt: skip
async def client_reports_completion(t: ChaosCluster) -> None:
    """Deliver all tokens of each stream, so that only the final message determines the outcome."""
    client, endings = await _client(t), {}
    for tokens, ending in ENDINGS:
        server = await _start_stream(t, client)
        peer, channel, session = server.peer, server.channel, server.session
        configured = tuple(session.contract.stop_tokens) == STOPS and session.contract.max_tokens == len(FULL)
        await _deliver(server, tokens if configured else server.stream)
        endings[session.id.hex()] = ending
        if ending != HANG_UP:
            await peer.send(_final_message(session, ending), channel, ending, wild=ending in WRONG_ENDS)
        await peer.alive("S-10")
        t.trial.expect(
            "S-10", f"the client must not reply after a stream ends with {ending}", [], peer.waiting(channel)
        )
        await peer.hang_up()
    answer = await client.stop(wait=5.0)
    outcomes: dict[str, Any] = {outcome.get("session", ""): outcome for outcome in outcomes_of(answer)}
    for session_id, ending in endings.items():
        outcome = outcomes.get(session_id, {})
        if ("finish" in outcome) != (ending == VALID_END):
            wanted = "complete" if ending == VALID_END else "not complete"
            raise Failed("S-10", f"the client misreports a stream with {ending}", wanted, outcome)
        if ending in WRONG_ENDS and outcome.get("error") != ErrorCode.ADVANCE_INVALID.name:
            raise Failed("S-10", f"wrong or no client error for {ending}", ErrorCode.ADVANCE_INVALID.name, outcome)


@chaos_case(
    "client-keeps-no-refused-tokens", "A client reports no token of a BLOCK that it has refused", "E-3", "S-8",
    role=Role.CLIENT, since="draft-11",
)  # fmt: skip
async def client_keeps_no_refused_tokens(t: ChaosCluster) -> None:
    client, defects = await _client(t), {}
    for defect in ("position", "tokens", UNKNOWN_KEY, AFTER_FATAL_FRAME):
        server = await _start_stream(t, client)
        await _deliver(server, FULL[:1])
        block = server.block_of(tokens=FULL[1:])
        if defect not in (UNKNOWN_KEY, AFTER_FATAL_FRAME):
            block = damaged(block, defect, server.session.model.v)
        server.peer.judge.wild.add(server.channel)
        await server.peer.raw(encode_with(defect, block, server.channel), f"defect: {defect}")
        await server.peer.expect(Error, 0 if defect == AFTER_FATAL_FRAME else server.channel, "E-1")
        await server.peer.hang_up()
        defects[server.session.id.hex()] = defect
    for outcome in outcomes_of(await client.stop(wait=5.0)):
        if outcome.get("session") in defects and tuple(outcome.get("tokens", ())) not in ((), FULL[:1]):
            said = f"the client reports tokens of a refused BLOCK ({defects[outcome['session']]})"
            raise Wrong("E-3", said, FULL[:1], outcome["tokens"])

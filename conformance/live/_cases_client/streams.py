"""Client cases for the boundaries of a stream: its start, the highest token id, and blocks after its end.

The suite serves the client's session as a mock leader. Each case runs on a new session, and again on one that the
client has resumed at a voter. With ``bracket=True``, the suite then checks that the client still works.
"""

from __future__ import annotations

from conformance.live._recovery import Recovery, repeat_after
from conformance.live._session_helpers import live_case
from conformance.live.cases_client import content as expect_accepted
from conformance.live.serving import Serving as MockServer
from conformance.live.serving import serve, serve_after, serve_resumable
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Skipped
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Block, Close

MAX_FILLED_TOKENS = 1 << 16
"""The longest stream that a case sends in full. A client may request up to 2**32 - 1 tokens."""


def _block(server: MockServer, *tokens: int) -> Block:
    """Return the next BLOCK with these tokens. A client cannot tell that the target would choose others."""
    return server.block_of(tokens=tokens)


def _non_stop_token(server: MockServer) -> int:
    """Return the highest token id that is not a stop token."""
    contract = server.session.contract
    return next(token for token in reversed(range(contract.vocabulary_size)) if token not in contract.stop_tokens)


async def _send_valid(server: MockServer, *tokens: int) -> None:
    await server.say(_block(server, *tokens))
    server.session.extend(tokens)


async def _expect_refused(server: MockServer, *tokens: int) -> None:
    """Send an invalid BLOCK, bypassing the suite's own checks, and expect the client to refuse it."""
    await server.say(_block(server, *tokens), remark="violates S-8", wild=True)
    await server.peer.refused(server.channel, "S-8", ErrorCode.ADVANCE_INVALID)


@live_case("client/opened-too-early", "OPENED at a position within the prompt is refused", "S-7", bracket=True)
async def opened_too_early(t: LiveHarness, after: Recovery | None = None) -> None:
    """Claim that the stream starts at position 0, and then one token before the correct position."""
    for fraction in (0, 1):
        server = await serve_after(t, after)  # A mock that has received the client's OPEN or RESUME.
        await server.say(server.opened_of(position=fraction * (server.session.position - 1)), wild=True)
        await server.peer.refused(server.channel, "S-7", ErrorCode.PREFIX_UNKNOWN)


@live_case("client/leader-says-close", "CLOSE from a leader is refused, before OPENED and after", "S-1", bracket=True)
async def leader_sends_close(t: LiveHarness, after: Recovery | None = None) -> None:
    for started in (False, True):
        server = await serve_after(t, after)
        if started:
            await server.start()
        await server.say(Close(), wild=True)
        await server.peer.refused(server.channel, "S-1", ErrorCode.MESSAGE_UNEXPECTED)


@live_case(
    "client/block-last-id", "The highest token id is valid, the next refused anywhere in a BLOCK", "S-8", bracket=True
)
async def block_last_id(t: LiveHarness, after: Recovery | None = None) -> None:
    for bad_index in (1, 2):
        server = await serve_after(t, after)
        good, outside = _non_stop_token(server), server.session.contract.vocabulary_size
        await server.start()
        await _send_valid(server, good)
        await expect_accepted(server)
        await _expect_refused(server, *(outside if at == bad_index else good for at in range(3)))


@live_case("client/block-behind-stop", "A BLOCK after one that ended with a stop token is refused", "S-8", bracket=True)
async def block_after_stop(t: LiveHarness, after: Recovery | None = None) -> None:
    server = await (serve_resumable(t) if after else serve(t))
    stops = server.session.contract.stop_tokens
    if not stops:
        raise Skipped("this case needs stop tokens, and the client's OPEN has none")
    await server.start()
    await _send_valid(server, stops[-1])
    await expect_accepted(server)
    if after:
        await server.interrupt()  # Drop the leader, so that the client resumes at a voter.
        await server.start()
    await _expect_refused(server, _non_stop_token(server))


@live_case(
    "client/block-behind-length", "A BLOCK after the one that reached max_tokens is refused", "S-8", bracket=True
)
async def block_after_max_tokens(t: LiveHarness, after: Recovery | None = None) -> None:
    server = await (serve_resumable(t) if after else serve(t))
    if server.session.contract.max_tokens > MAX_FILLED_TOKENS:
        raise Skipped(f"this case needs an OPEN with max_tokens of at most {MAX_FILLED_TOKENS}")
    await server.start()
    while remaining := server.session.contract.max_tokens - len(server.session.committed):
        await _send_valid(server, *[_non_stop_token(server)] * min(remaining, 256))
    await expect_accepted(server)
    if after:
        await server.interrupt()
        await server.start()
    await _expect_refused(server, _non_stop_token(server))


for _name in ("opened-too-early", "leader-says-close", "block-last-id", "block-behind-stop", "block-behind-length"):
    repeat_after(f"client/{_name}", Recovery.RESUME)

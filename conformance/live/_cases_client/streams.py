"""Client cases for the boundaries of a stream: its start, the highest token id, and blocks after its end.

`serve` connects a mock leader and returns its side of the client's session.
"""

from __future__ import annotations

from conformance.live._recovery import Recovery, repeat_after
from conformance.live._session_helpers import live_case
from conformance.live.cases_client import content as expect_accepted
from conformance.live.serving import Serving, serve, serve_after, serve_resumable
from conformance.live.testee import LiveTestee
from conformance.verdict import Skipped
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Block, Close


def _block(serving: Serving, *tokens: int) -> Block:
    """Return the next BLOCK with these tokens. A client cannot tell that the target would choose others."""
    with_origins = serving.block_of().origins is not None
    return serving.block_of(tokens=tokens, origins=bytes(len(tokens)) if with_origins else None)


def _non_stop_token(serving: Serving) -> int:
    """Return the highest token id that is not a stop token."""
    contract = serving.session.contract
    return next(token for token in reversed(range(contract.vocabulary_size)) if token not in contract.stop_tokens)


async def _send_valid(serving: Serving, *tokens: int) -> None:
    await serving.say(_block(serving, *tokens))
    serving.session.extend(tokens)


async def _expect_refused(serving: Serving, *tokens: int) -> None:
    await serving.say(_block(serving, *tokens), remark="violates S-8", wild=True)
    await serving.peer.refused(serving.channel, "S-8", ErrorCode.ADVANCE_INVALID)


@live_case("client/opened-too-early", "OPENED at a position within the prompt is refused", "S-7", bracket=True)
async def opened_too_early(t: LiveTestee, after: Recovery | None = None) -> None:
    for share in (0, 1):
        serving = await serve_after(t, after)
        await serving.say(serving.opened_of(position=share * (serving.session.position - 1)), wild=True)
        await serving.peer.refused(serving.channel, "S-7", ErrorCode.PREFIX_UNKNOWN)


@live_case("client/leader-says-close", "CLOSE from a leader is refused, before OPENED and after", "S-1", bracket=True)
async def leader_says_close(t: LiveTestee, after: Recovery | None = None) -> None:
    for started in (False, True):
        serving = await serve_after(t, after)
        if started:
            await serving.start()
        await serving.say(Close(), wild=True)
        await serving.peer.refused(serving.channel, "S-1", ErrorCode.MESSAGE_UNEXPECTED)


@live_case(
    "client/block-last-id", "The highest token id is valid, the next refused anywhere in a BLOCK", "S-8", bracket=True
)
async def block_last_id(t: LiveTestee, after: Recovery | None = None) -> None:
    for place in (1, 2):
        serving = await serve_after(t, after)
        good, outside = _non_stop_token(serving), serving.session.contract.vocabulary_size
        await serving.start()
        await _send_valid(serving, good)
        await expect_accepted(serving)
        await _expect_refused(serving, *(outside if at == place else good for at in range(3)))


@live_case("client/block-behind-stop", "A BLOCK after one that ended with a stop token is refused", "S-8", bracket=True)
async def block_behind_stop(t: LiveTestee, after: Recovery | None = None) -> None:
    serving = await (serve_resumable(t) if after else serve(t))
    stops = serving.session.contract.stop_tokens
    if not stops:
        raise Skipped("this case needs stop tokens, and the client's OPEN has none")
    await serving.start()
    await _send_valid(serving, stops[-1])
    await expect_accepted(serving)
    if after:
        await serving.interrupt()
        await serving.start()
    await _expect_refused(serving, _non_stop_token(serving))


@live_case(
    "client/block-behind-length", "A BLOCK after the one that reached max_tokens is refused", "S-8", bracket=True
)
async def block_behind_length(t: LiveTestee, after: Recovery | None = None) -> None:
    serving = await (serve_resumable(t) if after else serve(t))
    await serving.start()
    while left := serving.session.contract.max_tokens - len(serving.session.committed):
        await _send_valid(serving, *[_non_stop_token(serving)] * min(left, 256))
    await expect_accepted(serving)
    if after:
        await serving.interrupt()
        await serving.start()
    await _expect_refused(serving, _non_stop_token(serving))


for _name in ("opened-too-early", "leader-says-close", "block-last-id", "block-behind-stop", "block-behind-length"):
    repeat_after(f"client/{_name}", Recovery.RESUME)

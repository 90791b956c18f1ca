"""Section 11 at a client: the streams that it accepts and refuses. The suite is its leader."""

from __future__ import annotations

from typing import Any

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import (
    MockServer,
    expect_accepted,
    serve,
    serve_after,
    serve_idle_quorum,
    serve_resumable,
)
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import Recovery, live_case, repeat_after
from conformance.verdict import Skipped
from dsdproto.registry import ErrorCode, MessageType
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Block, Close, DrafterEntry, Stats, Verdict

ADVANCE, INVALID, UNEXPECTED = ErrorCode.ADVANCE_INVALID, ErrorCode.MESSAGE_INVALID, ErrorCode.MESSAGE_UNEXPECTED


# ---------------------------------------------------------------- good streams


@live_case("client/opens", "The client opens a session whose contract is well-formed", "S-2", "S-11", "S-12", "S-13",
           "R-7")  # fmt: skip
async def opens(t: LiveHarness) -> None:
    first, second = await serve(t), await serve(t)
    t.trial.expect("S-13", "two sessions have the same id", False, first.session.id == second.session.id)


@live_case("client/whole-stream", "A stream from OPENED to END is accepted without a reply", "S-8", "S-10", "S-7")
async def whole_stream(t: LiveHarness) -> None:
    serving = await serve(t)
    await serving.start()
    await serving.send_all()
    await expect_accepted(serving)


@live_case("client/blocks-of-any-size", "Blocks of one token, and one block for everything", "S-8")
async def blocks_of_any_size(t: LiveHarness) -> None:
    for size in (1, 256):
        serving = await serve(t)
        await serving.start()
        while len(serving.session.committed) < len(serving.stream):
            await serving.send(size)
        await serving.say(serving.end_of())
        await expect_accepted(serving)


@live_case("client/stats-and-unknown-finish",
           "END is accepted with `stats`, unknown odd keys and an unknown finish code", "S-10", "R-1",
           "S-19")  # fmt: skip
async def stats_and_unknown_finish(t: LiveHarness) -> None:
    stats = Stats(rounds=9, drafted=5, verified=4, accepted=2, waste=(1, 1, 0, 1, 0, 0, 0, 0, 0), cached=1)
    t.trial.referee.mocks.allow("S-9")
    for finish in (None, 0xC000, 0x7FFF):
        serving = await serve(t)
        await serving.start()
        while len(serving.session.committed) < len(serving.stream):
            await serving.send(7)
        await serving.say(serving.end_of(finish=finish or serving.finish, stats=stats))
        await expect_accepted(serving)


@live_case("client/origins", "`origins` are accepted if the client requested them", "S-18", "R-6", "R-8")
async def origins(t: LiveHarness) -> None:
    serving = await serve(t)
    if not (serving.open.origins and 5 in serving.peer.features):
        raise Skipped("this case needs a client whose OPEN asks which drafter proposed each token (`origins`)")
    await serving.start()
    entry = DrafterEntry(number=3, node_id=t.rng.randbytes(32), model="tm-1:v=8,s=0,a=1")
    block = serving.block_of(3, origins=bytes((0, 3, 0)), drafters=(entry,))
    await serving.say(block)
    serving.session.extend(block.tokens)
    await serving.send_all()
    await expect_accepted(serving)


# ---------------------------------------------------------------- what has to be refused


async def _refuse_in_stream(
    t: LiveHarness, row: Refusal, after: Recovery | None = None, *, start: bool = True, blocks: int = 1
) -> None:
    if row.clause == "Q-1":
        await serve_idle_quorum(t)  # A client without `quorum` rightly ignores its fields (section 2.5).
    beside = await serve(t)
    await beside.start()
    serving = await serve_after(t, after)
    if start:
        await serving.start()
    for _ in range(0 if after else blocks):
        await serving.send()
    await serving.say(row.invalid(serving), remark=f"violates {row.clause}", wild=True)
    await serving.peer.refused(serving.channel, row.clause, *row.codes)
    await serving.peer.alive("E-3")
    await beside.send_all()
    await expect_accepted(beside)


def _beyond_length(serving: MockServer) -> Any:
    tokens = (*serving.stream[len(serving.session.committed) :], 5)
    if len(tokens) > 256:
        raise Skipped("this case needs a stream that fits into one BLOCK, and the client's OPEN requests a longer one")
    return serving.block_of(tokens=tokens)


def _origins(serving: MockServer, count: int) -> bytes | None:
    asked = serving.open.origins and 5 in serving.peer.features and serving.group is None
    return bytes(count) if asked else None


refusals(_refuse_in_stream, "client/", also="E-3", bracket=True, repeat=[Recovery.RESUME], rows=[
    Refusal("block-gap", "A BLOCK that leaves a gap is refused", "S-8",
            lambda s: s.block_of(position=s.session.position + 1), ADVANCE),
    Refusal("block-again", "A repeated BLOCK is refused", "S-8", lambda s: s.block_of(position=s.session.position - 2),
            ADVANCE),
    Refusal("block-overlaps", "A BLOCK that overlaps the one before is refused", "S-8",
            lambda s: s.block_of(position=s.session.position - 1), ADVANCE),
    Refusal("block-position-of-stream", "A position that does not count the prompt is refused", "S-8 S-PFX-2",
            lambda s: s.block_of(position=len(s.session.committed)), ADVANCE),
    # It would equal block-gap-after-resume.
    Refusal("block-first-not-at-opened", "A first BLOCK that does not begin where OPENED said is refused", "S-8",
            lambda s: s.block_of(position=s.session.position + 1), ADVANCE, blocks=0, repeat=[]),
    Refusal("block-outside", "A token outside the vocabulary is refused", "S-8",
            lambda s: s.block_of(tokens=(s.session.model.v,), origins=_origins(s, 1)), ADVANCE),
    Refusal("block-beyond-length", "A token beyond max_tokens is refused", "S-8 S-9", _beyond_length, ADVANCE),
    Refusal("opened-elsewhere", "OPENED at another position than the client's is refused", "S-7",
            lambda s: s.opened_of(position=s.session.position + 1), ErrorCode.PREFIX_UNKNOWN, start=False, blocks=0),
    Refusal("opened-twice", "A second OPENED is refused", "CH-7 S-1",
            lambda s: s.opened_of(position=s.session.position if s.voter else len(s.session.prompt)), UNEXPECTED),
    Refusal("block-before-opened", "BLOCK before OPENED is refused", "CH-7 S-1", lambda s: s.block_of(), UNEXPECTED,
            start=False, blocks=0),
    Refusal("other-plane", "A message of another plane is refused", "CH-6",
            lambda s: Verdict(round=1, accepted=0, token=4, digest=bytes(16), margin=0), UNEXPECTED),
    Refusal("group-under-solo", "OPENED with a group under `solo` is refused", "Q-1",
            lambda s: s.opened_of(group=bytes(32) + bytes(31) + b"\1" + bytes(31) + b"\2", view=0), INVALID,
            start=False, blocks=0, repeat=[]),
])  # fmt: skip


@live_case("client/block-after-stop", "A token after a stop token is refused", "S-8", "S-9", "E-3", bracket=True)
async def block_after_stop(t: LiveHarness, after: Recovery | None = None) -> None:
    serving = await serve_after(t, after)
    stops = serving.session.contract.stop_tokens
    if not stops:
        raise Skipped("this case needs stop tokens, and the client's OPEN has none")
    await serving.start()
    await serving.say(serving.block_of(tokens=(stops[0], 5), origins=_origins(serving, 2)), wild=True)
    await serving.peer.refused(serving.channel, "S-8", ADVANCE)


@live_case("client/opened-other-model", "OPENED with another model than the contract names is refused", "S-14", "E-3",
           bracket=True)  # fmt: skip
async def opened_other_model(t: LiveHarness, after: Recovery | None = None) -> None:
    serving = await serve_after(t, after)
    if not serving.session.contract.model:
        raise Skipped("this case needs a model name, and the client's OPEN has none")
    await serving.say(serving.opened_of(model="tm-1:v=8,s=1"), wild=True)
    await serving.peer.refused(serving.channel, "S-14", ErrorCode.MODEL_UNAVAILABLE)


@live_case("client/origins-unagreed", "`origins` without the feature ORIGINS are refused", "C-10", "E-3", bracket=True)
async def origins_unagreed(t: LiveHarness, after: Recovery | None = None) -> None:
    serving = await serve_after(t, after, features=(1, 3))
    await serving.start()
    await serving.say(serving.block_of(2, origins=bytes(2)), wild=True)
    await serving.peer.refused(serving.channel, "C-10", INVALID)


for _name in ("block-after-stop", "opened-other-model", "origins-unagreed"):
    repeat_after(f"client/{_name}", Recovery.RESUME)


async def _refuse_block_field(t: LiveHarness, row: Refusal, after: Recovery | None = None) -> None:
    serving = await serve_after(t, after)
    await serving.start()
    serving.need_tokens(2)
    item = cbor.decode(encode_payload(serving.block_of(2)))
    payload = cbor.encode(dict(sorted({**item, **row.invalid}.items())))
    await serving.peer.frame(int(MessageType.BLOCK), serving.channel, payload, f"violates {row.clause}")
    await serving.peer.refused(serving.channel, row.clause, INVALID)
    await serving.peer.alive("E-3")


_ENTRY = {1: 1, 2: bytes(32), 3: "x"}


refusals(_refuse_block_field, "client/", also="E-2 E-3", bracket=True, repeat=[Recovery.RESUME], rows=[
    Refusal("block-empty", "A BLOCK without tokens is refused", "R-5", {2: b""}),
    Refusal("block-half-token", "A token string of seven bytes is refused", "B-9", {2: bytes(7)}),
    Refusal("block-even-key", "An unknown even key in BLOCK is refused", "R-1", {64: 0}),
    Refusal("origins-short", "Fewer origins than tokens are refused", "R-8", {3: b"\0"}),
    Refusal("drafters-descend", "`drafters` not in ascending order are refused", "R-6",
            {3: b"\0\0", 5: [{**_ENTRY, 1: 2}, _ENTRY]}),
])  # fmt: skip


# ---------------------------------------------------------------- the boundaries of a stream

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
async def block_behind_stop(t: LiveHarness, after: Recovery | None = None) -> None:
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

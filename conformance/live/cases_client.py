"""Section 11: what a client takes and what it refuses. The suite is its leader."""

from __future__ import annotations

from typing import Any

import trio

from conformance.live._recovery import Recovery, repeat_after
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import live_case
from conformance.live.serving import Serving, serve, serve_after, serve_idle_quorum
from conformance.live.testee import LiveTestee
from conformance.verdict import Skipped
from dsdproto.registry import ErrorCode, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import DrafterEntry, Error, Resume, Stats, Verdict

ADVANCE, INVALID, UNEXPECTED = ErrorCode.ADVANCE_INVALID, ErrorCode.MESSAGE_INVALID, ErrorCode.MESSAGE_UNEXPECTED


async def content(serving: Serving) -> None:
    """The client has nothing to say against what it was sent."""
    await serving.peer.alive("H-2")
    await serving.peer.silent(serving.channel, "S-8", 0.15)


# ---------------------------------------------------------------- good streams


@live_case("client/opens", "The client opens a session whose contract is well-formed", "S-2", "S-11", "S-12", "S-13",
           "R-7")  # fmt: skip
async def opens(t: LiveTestee) -> None:
    first, second = await serve(t), await serve(t)
    t.trial.expect("S-13", "two sessions have the same id", False, first.session.id == second.session.id)


@live_case("client/whole-stream", "A stream from OPENED to END is accepted without a reply", "S-8", "S-10", "S-7")
async def whole_stream(t: LiveTestee) -> None:
    serving = await serve(t)
    await serving.start()
    await serving.send_all()
    await content(serving)


@live_case("client/blocks-of-any-size", "Blocks of one token, and one block for everything", "S-8")
async def blocks_of_any_size(t: LiveTestee) -> None:
    for size in (1, 256):
        serving = await serve(t)
        await serving.start()
        while len(serving.session.committed) < len(serving.stream):
            await serving.send(size)
        await serving.say(serving.end_of())
        await content(serving)


@live_case("client/byte-by-byte", "A stream that arrives byte by byte is accepted", "F-4", "S-8")
async def byte_by_byte(t: LiveTestee) -> None:
    serving = await serve(t)
    await serving.start(pieces=1)
    await serving.send_all(pieces=1)
    await content(serving)


@live_case("client/stats-and-unknown-finish",
           "END is accepted with `stats`, unknown odd keys and an unknown finish code", "S-10", "R-1",
           "S-19")  # fmt: skip
async def stats_and_unknown_finish(t: LiveTestee) -> None:
    stats = Stats(rounds=9, drafted=5, verified=4, accepted=2, waste=(1, 1, 0, 1, 0, 0, 0, 0, 0), cached=1)
    t.trial.referee.mocks.allow("S-9")
    for finish in (None, 0xC000, 0x7FFF):
        serving = await serve(t)
        await serving.start()
        while len(serving.session.committed) < len(serving.stream):
            await serving.send(7)
        await serving.say(serving.end_of(finish=finish or serving.finish, stats=stats))
        await content(serving)


@live_case("client/origins", "`origins` are accepted if the client requested them", "S-18", "R-6", "R-8")
async def origins(t: LiveTestee) -> None:
    serving = await serve(t)
    if not (serving.open.origins and 5 in serving.peer.features):
        raise Skipped("this case needs a client whose OPEN asks which drafter proposed each token (`origins`)")
    await serving.start()
    entry = DrafterEntry(number=3, node_id=t.rng.randbytes(32), model="tm-1:v=8,s=0,a=1")
    block = serving.block_of(3, origins=bytes((0, 3, 0)), drafters=(entry,))
    await serving.say(block)
    serving.session.extend(block.tokens)
    await serving.send_all()
    await content(serving)


@live_case("client/link-lost", "A lost link fails a solo session: it is not resumed, and the stream is not complete",
           "E-4", "S-10", "S-20")  # fmt: skip
async def link_lost(t: LiveTestee) -> None:
    serving = await serve(t)
    await serving.start()
    await serving.send()
    await serving.peer.hang_up()
    voter = await t.connect(Role.VOTER, name="voter")
    await trio.sleep(0.3)
    found = [a.message for a in voter.arrivals if isinstance(a.message, Resume)]
    t.trial.expect("S-20", "the client wrongly sends RESUME for a `solo` session", [], found)


@live_case("client/error-of-leader", "ERROR on the channel, whatever its code, is not answered; the link stays up",
           "E-5", "E-6", "E-3")  # fmt: skip
async def error_of_leader(t: LiveTestee) -> None:
    for code in (int(ErrorCode.VERIFIER_LOST), 0x7FFE, 0x7FFF):
        serving = await serve(t)
        await serving.start()
        await serving.say(Error(code=code, clause="L-4", text="made up by the suite"))
        await serving.peer.alive("E-3")
        await serving.peer.silent(serving.channel, "E-6", 0.15)


# ---------------------------------------------------------------- what has to be refused


async def _refuse_in_stream(
    t: LiveTestee, row: Refusal, after: Recovery | None = None, *, start: bool = True, blocks: int = 1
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
    await content(beside)


def _beyond_length(serving: Serving) -> Any:
    tokens = (*serving.stream[len(serving.session.committed) :], 5)
    if len(tokens) > 256:
        raise Skipped("this case needs a stream that fits into one BLOCK, and the client's OPEN requests a longer one")
    return serving.block_of(tokens=tokens)


def _origins(serving: Serving, count: int) -> bytes | None:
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
async def block_after_stop(t: LiveTestee, after: Recovery | None = None) -> None:
    serving = await serve_after(t, after)
    stops = serving.session.contract.stop_tokens
    if not stops:
        raise Skipped("this case needs stop tokens, and the client's OPEN has none")
    await serving.start()
    await serving.say(serving.block_of(tokens=(stops[0], 5), origins=_origins(serving, 2)), wild=True)
    await serving.peer.refused(serving.channel, "S-8", ADVANCE)


@live_case("client/opened-other-model", "OPENED with another model than the contract names is refused", "S-14", "E-3",
           bracket=True)  # fmt: skip
async def opened_other_model(t: LiveTestee, after: Recovery | None = None) -> None:
    serving = await serve_after(t, after)
    if not serving.session.contract.model:
        raise Skipped("this case needs a model name, and the client's OPEN has none")
    await serving.say(serving.opened_of(model="tm-1:v=8,s=1"), wild=True)
    await serving.peer.refused(serving.channel, "S-14", ErrorCode.MODEL_UNAVAILABLE)


@live_case("client/origins-unagreed", "`origins` without the feature ORIGINS are refused", "C-10", "E-3", bracket=True)
async def origins_unagreed(t: LiveTestee, after: Recovery | None = None) -> None:
    serving = await serve_after(t, after, features=(1, 3))
    await serving.start()
    await serving.say(serving.block_of(2, origins=bytes(2)), wild=True)
    await serving.peer.refused(serving.channel, "C-10", INVALID)


for _name in ("block-after-stop", "opened-other-model", "origins-unagreed"):
    repeat_after(f"client/{_name}", Recovery.RESUME)


async def _refuse_block_field(t: LiveTestee, row: Refusal, after: Recovery | None = None) -> None:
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

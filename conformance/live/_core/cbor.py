"""Section 8: CBOR that must be refused, and CBOR that must be accepted."""

from __future__ import annotations

from typing import Any

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import every_role, link_case
from dsdproto.registry import GREASE_TYPES, ErrorCode, MessageType
from dsdproto.wire import cbor
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Ping, Pong

MALFORMED, NOT_DETERMINISTIC = ErrorCode.CBOR_MALFORMED, ErrorCode.CBOR_NOT_DETERMINISTIC
WRONG: tuple[tuple[str, str, ErrorCode, tuple[str, ...]], ...] = (
    ("item-cut-off", "B-1", MALFORMED, ("a101", "a10142ff", "a1", "", "a10119", "a1011c", "a1017bffffffffffffffff")),
    ("negative", "B-2", MALFORMED, ("a10120", "a1013903e7")),
    ("tag", "B-2", MALFORMED, ("a101c100", "a101d9d9f707")),
    ("float", "B-2", MALFORMED, ("a101f93c00", "a101fa3f800000", "a101fb3ff0000000000000")),
    ("null-and-booleans", "B-2", MALFORMED, ("a101f6", "a101f5", "a101f4", "a101f7", "a101e0", "a101f820")),
    ("keys-descend", "B-3", NOT_DETERMINISTIC, ("a203000100", "a2190100000500")),
    ("key-twice", "B-3", NOT_DETERMINISTIC, ("a201070107", "a201070108")),
    ("key-is-text", "B-3", MALFORMED, ("a1616100", "a14101 00".replace(" ", ""), "a18000")),
    (
        "not-shortest",
        "B-4",
        NOT_DETERMINISTIC,
        ("a1011807", "a101190007", "a1011a00000007", "a1180107", "b80101 07".replace(" ", "")),
    ),
    ("not-shortest-length", "B-4", NOT_DETERMINISTIC, ("a103580107", "a103590001 07".replace(" ", ""), "a103980107")),
    ("indefinite", "B-4", NOT_DETERMINISTIC, ("bf0107ff", "a1039f07ff", "a1035f4107ff", "a1037f6161ff")),
    ("too-deep", "B-5", MALFORMED, ("a103a103a103a103a0", "a1038181818100", "a103" + "81" * 200 + "00")),
    ("bytes-behind", "B-6", MALFORMED, ("a1010700", "a10107a0", "a10107f6")),
    ("not-utf8", "B-7", MALFORMED, ("a10362c328", "a10363eda080", "a10361ff")),
    ("no-map", "B-8", MALFORMED, ("8101", "07", "4101", "6161", "80")),
)
"""Each in a PING (whose key 1 is known), and in a frame of an unknown odd type, where nothing of it is looked at."""


async def _refuse_cbor(t: LiveHarness, row: Refusal) -> None:
    for text in row.invalid:
        for type_ in (int(MessageType.PING), t.rng.choice(GREASE_TYPES)):
            peer = await t.connect()
            await peer.frame(type_, 0, bytes.fromhex(text), f"violates {row.clause}")
            await peer.refused(0, row.clause, *row.codes)


refusals(_refuse_cbor, "cbor-", title="Invalid CBOR is refused, even in ignored frames: {name}", register=every_role,
         bracket=True, rows=[
    Refusal(name, "", clause, payloads, code) for name, clause, code, payloads in WRONG
])  # fmt: skip


@every_role(
    "cbor-wrong-behind-ignored-key",
    "The CBOR rules also apply inside the value of an unknown odd key",
    "B-1",
    "B-4",
    bracket=True,
)
async def wrong_in_ignored(t: LiveHarness) -> None:
    peer = await t.connect()
    await peer.frame(int(MessageType.PING), 0, bytes.fromhex("a20107184b1801"), "key 75 holds 1 in two bytes")
    await peer.refused(0, "B-4", ErrorCode.CBOR_NOT_DETERMINISTIC)


@every_role("cbor-deepest", "Four nesting levels and the largest integers are allowed", "B-5", "B-4")
async def deepest(t: LiveHarness) -> None:
    peer = await t.connect()
    item: Any = {1: [[[1]]], 2: (1 << 64) - 1, 5: {0: {0: {}}}, 300: "Grüße", 1 << 63: b""}
    await peer.raw(encode_frame(t.rng.choice(GREASE_TYPES), 0, cbor.encode(item)))
    await peer.send(Ping(sequence=(1 << 32) - 1), grease=False)
    await peer.expect(Pong, 0, "B-4")


@link_case("cbor-on-a-closed-channel", "Malformed CBOR is refused even on a closed channel", "B-1", "CH-4")
async def cbor_on_a_closed_channel(t: LiveHarness) -> None:
    work = await assign(await t.connect(), await t.session())
    await work.release()
    await work.peer.alive("H-2")
    await work.peer.frame(MessageType.VERIFY, work.channel, bytes.fromhex("a101"), "violates B-1")
    await work.peer.refused(0, "B-1", ErrorCode.CBOR_MALFORMED)

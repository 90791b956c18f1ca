"""Section 5, the testee brings a token and becomes a node: ``--join-command``."""

from __future__ import annotations

import dataclasses
from typing import Any

import trio

from conformance.live._kit.authority import JoinerHarness, der, newcomer_case
from conformance.live._kit.joining import MAX_JOIN_PAYLOAD
from conformance.live._kit.newcomer import new_key
from conformance.live._kit.peer import ODD_KEYS
from conformance.live._kit.refusals import Refusal, refusals
from conformance.reach.pki import NODE_FILES, Authority
from conformance.verdict import Failed, Info
from dsdproto.identity import load_spki, node_id_of
from dsdproto.registry import GREASE_TYPES, PRIVATE_TYPES, ErrorCode
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload, type_of
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Error, Join, Joined, Ping

QUIET_SECONDS = 0.3
WATCH_SECONDS = 10.0
"""How long a newcomer is watched that should hang up."""


@newcomer_case(
    "joins",
    "A joining node sends JOIN, accepts JOINED and reports success",
    "J-2",
    "J-3",
    "J-5",
    "J-10",
    quote="It MUST then send one JOIN",
)
async def joins(t: JoinerHarness) -> None:
    async with t.invited() as guest:
        line, join = await guest.asks()
        with trio.move_on_after(QUIET_SECONDS):
            data = await line.receive()
            raise Failed("J-3", "the joining node sends data or closes after JOIN", "nothing", data[:32] or line.ended)
        await line.send(t.answer(join))
        await line.close()
        await guest.joined("J-7", "the joining node was admitted but does not report success")


@newcomer_case(
    "answer-in-pieces",
    "A joining node ignores unknown odd types and keys, and accepts arbitrarily split frames",
    "J-10",
    "R-1",
    "F-4",
    quote="Frames of unknown odd types MUST be ignored there as everywhere (R-1)",
)
async def answer_in_pieces(t: JoinerHarness) -> None:
    async with t.invited() as guest:
        line, join = await guest.asks()
        longest = b"\xa1\x01\x59" + (MAX_JOIN_PAYLOAD - 5).to_bytes(2, "big") + bytes(MAX_JOIN_PAYLOAD - 5)
        await line.raw(encode_frame(t.rng.choice(GREASE_TYPES), 0, longest), "the longest legal frame")
        odd = t.rng.choice([each for each in PRIVATE_TYPES if each % 2])
        payload = cbor.encode({t.rng.randrange(256): t.rng.randbytes(5)})
        await line.raw(encode_frame(odd, 0, payload), "an unknown odd type", pieces=2)
        await line.send(t.answer(join), extra={t.rng.choice(ODD_KEYS): [1, [2]]}, pieces=7)
        await line.close()
        await guest.joined("J-10", "joining fails on frames or keys that must be ignored")


@newcomer_case("joins-again", "A node that joins again with its existing key accepts the new certificate", "J-9")
async def joins_again(t: JoinerHarness) -> None:
    asked: list[Join] = []
    for _ in range(2):
        async with t.invited() as guest:
            line, join = await guest.asks()
            asked.append(join)
            await line.send(t.answer(join))
            await line.close()
            await guest.joined("J-9", "the joining node was admitted but does not report success")
    if asked[0].public_key != asked[1].public_key:
        raise Info("the node joins again with a new key, and so becomes a different node")


# ---------------------------------------------------------------- who is not the authority


async def told_nothing(t: JoinerHarness, host: Any, clause: str, what: str) -> None:
    """The newcomer leaves without a byte behind its handshake, and did not become a node."""
    async with t.invited() as guest:
        line = await guest.arrives(host)
        if line is not None:
            with trio.move_on_after(t.trial.seconds(WATCH_SECONDS)):
                if data := await line.receive():
                    t.trial.wire.received(line.name, data)
                    raise Failed(clause, f"the joining node wrongly sends data to {what}", "not one byte", data[:64])
            await line.hang_up()
        await guest.stayed_out(clause, f"the joining node reports success after connecting to {what}")


@newcomer_case(
    "other-authority",
    "Nothing is sent to a server whose key is not the one that the token pins",
    "J-3",
    bracket=True,
    quote="The client MUST check, before it sends anything,",
)
async def other_authority(t: JoinerHarness) -> None:
    await told_nothing(t, t.shows(Authority.new()), "J-3", "a CA that its token does not pin")


@newcomer_case("false-authority", "Nothing is sent to a server with the CA's name but another key", "J-3", bracket=True)
async def false_authority(t: JoinerHarness) -> None:
    false = Authority.new(subject=t.authority.certificate.subject)
    await told_nothing(t, t.shows(false), "J-3", "a CA with the same name but another key")


@newcomer_case("node-in-its-place", "Nothing is sent to a cluster node that poses as the CA", "J-3", bracket=True)
async def node_in_its_place(t: JoinerHarness) -> None:
    node = t.authority.identity("node")
    node.write()
    host = t.serves(node.directory / NODE_FILES[1], node.directory / NODE_FILES[0])
    await told_nothing(t, host, "J-3", "an ordinary node certified by its token's CA")


@newcomer_case("no-protocol", "Nothing is sent to a server that does not select ALPN dsdp-join/1", "J-2", bracket=True)
async def no_protocol(t: JoinerHarness) -> None:
    await told_nothing(t, t.shows(t.authority, alpn=None), "J-2", "a server that chooses no protocol (ALPN)")


# ---------------------------------------------------------------- answers that are none


async def _discard_joined(t: JoinerHarness, row: Refusal) -> None:
    async with t.invited() as guest:
        line, join = await guest.asks()
        answer = t.answer(join)
        changed = dataclasses.replace(answer, **row.invalid(t, join, answer))
        await line.send(changed, f"JOINED with {row.title}")
        await line.close()
        await guest.stayed_out("J-7", f"the joining node reports success after JOINED with {row.title}")
    own = [each for each in (changed.certificate, changed.authority) if each != der(t.authority.certificate)]
    if found := t.stored(*own):
        raise Failed("J-7", f"the joining node stores an invalid JOINED with {row.title}", "nothing", found)


def _foreign(t: JoinerHarness, join: Join, _: Joined) -> dict[str, Any]:
    foreign = Authority.new()
    return {
        "certificate": der(foreign.certify(join.name, load_spki(join.public_key))),
        "authority": der(foreign.certificate),
        "cluster": node_id_of(foreign.key.public_key())[:16],
    }


def _foreign_certificate(t: JoinerHarness, join: Join, _: Joined) -> dict[str, Any]:
    false = Authority.new(subject=t.authority.certificate.subject)
    return {"certificate": der(false.certify(join.name, load_spki(join.public_key)))}


refusals(_discard_joined, "", title="An answer with {title} is discarded", register=newcomer_case, bracket=True,
         quote="else it MUST discard the answer", rows=[
    Refusal("answer-of-another-cluster", "the CA, certificate and id of another cluster", "J-7", _foreign),
    Refusal("answer-by-another-authority", "a certificate that the CA did not issue", "J-7", _foreign_certificate),
    Refusal("answer-for-another-key", "a certificate for another key", "J-7",
            lambda t, join, _: {"certificate": der(t.authority.certify(join.name, new_key().public_key()))}),
    Refusal("answer-with-another-cluster-id", "another cluster id", "J-7",
            lambda t, join, _: {"cluster": t.rng.randbytes(16)}),
    Refusal("answer-with-a-broken-signature", "a certificate whose signature is broken", "J-7",
            lambda t, join, answer: {"certificate": answer.certificate[:-1] + bytes([answer.certificate[-1] ^ 1])}),
    Refusal("answer-without-certificate", "no certificate", "J-7", lambda t, join, _: {"certificate": b""}),
])  # fmt: skip


async def _fail_to_join(t: JoinerHarness, row: Refusal, *, remark: str) -> None:
    async with t.invited() as guest:
        line, join = await guest.asks()
        await line.raw(row.invalid(t, join), remark)
        await line.close()
        await guest.stayed_out(row.clause, f"the joining node reports success after {remark}")


def _with_even_key(t: JoinerHarness, join: Join) -> bytes:
    answer = t.answer(join)
    return encode_frame(type_of(answer), 0, encode_payload(answer, {t.rng.randrange(64, 256, 2): 1}))


refusals(_fail_to_join, "", register=newcomer_case, bracket=True, rows=[
    Refusal("refused", "After ERROR, the join command reports failure", "J-3",
            lambda t, join: encode_message(
                0, Error(code=int(ErrorCode.JOIN_REFUSED), clause="J-6", text="the token was used already")
            ),
            remark="ERROR JOIN_REFUSED", quote="The server MUST answer with JOINED or ERROR, and close"),
    Refusal("hung-up-on", "A connection that ends in the middle of JOINED is a failure", "F-5",
            lambda t, join: encode_message(0, t.answer(join))[:-1], remark="JOINED but for its last byte"),
    Refusal("other-message", "Another message in place of the answer is refused, whatever follows", "J-2",
            lambda t, join: encode_message(0, Ping(sequence=1)) + encode_message(0, t.answer(join)),
            remark="PING, then JOINED", quote="any other message except ERROR on this one"),
    Refusal("other-channel", "JOINED on a nonzero channel is refused", "J-2",
            lambda t, join: encode_message(1, t.answer(join)), remark="JOINED on channel 1"),
    Refusal(
        "payload-too-long", "A payload beyond 32768 bytes is refused, whatever follows", "J-10",
        lambda t, join: (
            encode_frame(GREASE_TYPES[0], 0, b"\xa1\x01\x59" + (MAX_JOIN_PAYLOAD - 4).to_bytes(2, "big") + bytes(32764))
            + encode_message(0, t.answer(join))
        ),
        remark="a frame of 32769 bytes, then JOINED",
        quote="On a joining connection a payload MUST have at most 32768 bytes",
    ),
    Refusal("even-key", "JOINED with an unknown even key is refused", "R-1", _with_even_key,
            remark="JOINED with an unknown even key"),
])  # fmt: skip

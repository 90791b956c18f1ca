"""Cases for image inputs (section 11.10), whose embedding rows a node fetches by digest.

Digests and the output of the deterministic test model (TM-1) are computed here, independently of any node.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from hashlib import sha256
from struct import iter_unpack, pack
from typing import Any

import trio

from conformance.live._kit.client import open_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import chain, reserve_stage
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.verifying import Assignment
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.peer import Peer
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import Model, Session, flip_last_bit
from conformance.live._kit.solo import forbid_sessions
from conformance.live._kit.verifier import mock_verifier
from conformance.verdict import Failed, Unsupported
from dsdproto.registry import ErrorCode, Feature, MessageType, Role
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Assign, Assigned, Enlisted, Image, ImageData, ImageRequest, Progress, Wait
from dsdproto.wire.schema import to_item

FEATURES = (1, 3, 5, int(Feature.LAYERS), int(Feature.IMAGES))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
PROMPT = (5,) * 80
image_case = partial(live_case, needs=("IMAGES",), since="draft-7")


class ImageSession(Session):
    """A session whose expected tokens follow clause IM-9."""

    def choose(self, prefix: tuple[int, ...], model: Model | None = None) -> dict[str, Any]:
        inputs = list(prefix)
        for image in self.contract.images or ():
            inputs[image.position : image.span.stop] = [value for (value,) in iter_unpack("<Q", image.data or b"")]
        return super().choose(tuple(inputs), model)


def _image(t: LiveHarness, position: int = 1, hidden: int = 4, first: int = 0) -> Image:
    """Return random embeddings for 5 by 7 positions, each with ``hidden`` 16-bit values. The first is ``first``."""
    data = pack("<H", first) + bytes(t.rng.randrange(0x40) for _ in range(2 * 5 * 7 * hidden - 2))
    digest = sha256(b"dsdp-image-1" + pack(">III", 5, 7, hidden) + data).digest()
    return Image(position=position, height=5, width=7, hidden=hidden, digest=digest, data=data)


def _with_images(session: Session, *images: Image) -> Session:
    # The contract must name a model (clause IM-1), even for a drafter whose target the suite does not know.
    contract = replace(session.contract, prompt=PROMPT, model=session.model.name or "target", images=images)
    return ImageSession(session.id, contract, session.model, session.max_context)


async def _serve(peer: Peer, channel: int, session: Session, damage: Callable[[bytes], bytes] = bytes) -> int:
    """Answer requests until another message arrives. Return the number of bytes that were requested."""
    rows = {image.digest: image.data or b"" for image in session.contract.images or ()}
    total = 0
    while True:
        arrival = await peer.anything(channel, "IM-3", "IMAGE_REQUEST or the response")
        request = arrival.message
        if isinstance(request, Progress | Wait):
            continue
        if not isinstance(request, ImageRequest):
            peer.put_back(arrival)
            return total
        data = rows.get(request.digest, b"")[request.offset : request.offset + request.length]
        if len(data) != request.length:
            raise Failed("IM-3", "IMAGE_REQUEST goes beyond the contract's rows", len(data), request.length)
        total += len(data)
        # The data may be damaged, so it is exempt from the suite's own checks.
        await peer.send(ImageData(data=damage(data)), channel, wild=True)


# ---------------------------------------------------------------- verifiers


async def _verifier_session(t: LiveHarness, *images: Image) -> Session:
    session = await t.session(max_tokens=6)
    offers = [each for each in (await t.hello()).models if each.name == session.model.name]
    if not session.model.known or not any(each.image_hidden for each in offers):
        raise Unsupported("needs a TM-1 target that reads images")
    return _with_images(session, *images)


def _assign(session: Session, domain: bytes | None = None) -> Assign:
    return Assign(session=session.id, contract=session.contract, committed=(), domain=domain)


async def _verify(t: LiveHarness, peer: Peer, domain: bytes | None, *images: Image) -> int:
    """Run a session to its end, and return the number of bytes that the verifier fetched."""
    session = await _verifier_session(t, *images)
    channel = await peer.open(_assign(session, domain))
    fetched = await _serve(peer, channel, session)
    work = Assignment(peer, channel, session, await peer.expect(Assigned, channel, "IM-3"))
    while (await work.ask(session.ahead(2))).finish is None:  # Run one VERIFY round and check its verdict.
        continue
    await work.release()
    return fetched


@image_case("verifier/images", "Verdicts depend on the rows, also after an equal prompt", "IM-9", "IM-6", "IM-3")
async def reads_rows(t: LiveHarness) -> None:
    peer = await t.connect(features=FEATURES)
    domain = t.rng.randbytes(32)
    first = _image(t)
    for images in ((first,), (_image(t),), (first, _image(t, 44)), (first, replace(first, position=36))):
        await _verify(t, peer, domain, *images)


@image_case("verifier/images-domain", "Rows are not reused outside their domain", "IM-5")
async def domains(t: LiveHarness) -> None:
    peer = await t.connect(features=FEATURES)
    image = _image(t)
    for domain in (t.rng.randbytes(32), t.rng.randbytes(32), None, None):
        fetched = await _verify(t, peer, domain, image)
        t.trial.expect("IM-5", "the verifier uses rows from outside the session's domain", image.size, fetched)


@image_case("verifier/images-bad-rows", "Rows that are damaged or do not fit are refused", "IM-4", "IM-3", "IM-2")
async def bad_rows(t: LiveHarness) -> None:
    peer = await t.connect(features=FEATURES)
    faults: tuple[tuple[Image, Callable[[bytes], bytes], str, ErrorCode], ...] = (
        (_image(t), flip_last_bit, "IM-4", ErrorCode.CONTRACT_INVALID),
        (_image(t, first=0x7FC0), bytes, "IM-4", ErrorCode.CONTRACT_INVALID),
        (_image(t, first=0xC980), bytes, "IM-4", ErrorCode.CONTRACT_INVALID),
        (_image(t), lambda data: data + b"\0", "IM-3", ErrorCode.MESSAGE_INVALID),
        (_image(t, hidden=5), bytes, "IM-2", ErrorCode.PARAMETERS_UNSUPPORTED),
    )
    for image, damage, clause, code in faults:
        session = await _verifier_session(t, image)
        channel = await peer.open(_assign(session))
        await _serve(peer, channel, session, damage)
        await peer.refused(channel, clause, code)
    await _verify(t, peer, None, _image(t, first=0xC97F))


@image_case("verifier/images-bad-spans", "Images that overlap or leave the prompt are refused", "IM-1")
async def bad_spans(t: LiveHarness) -> None:
    peer = await t.connect(features=FEATURES)
    session = _with_images(await t.session(), _image(t))
    for positions in ((), (45,), (1, 35), (40, 1)):
        contract = to_item(session.contract) | {15: [to_item(_image(t, position)) for position in positions]}
        channel = peer.channel()
        await peer.frame(MessageType.ASSIGN, channel, encode_payload(_assign(session), {2: contract}))
        await peer.refused(channel, "IM-1", ErrorCode.MESSAGE_INVALID)


# ---------------------------------------------------------------- other roles


async def _connect_verifier(t: LiveHarness, name: str) -> Peer:
    offer = replace(t.own_model().offer(), image_hidden=4)
    peer = await t.connect(Role.VERIFIER, features=FEATURES, models=(offer,), name=name)
    await peer.alive("H-2")
    return peer


@image_case("leader/images", "Every verifier gets the rows, and older peers are not used", "IM-7", "IM-3", "IM-2")
async def forwards_rows(t: LiveHarness) -> None:
    old = await mock_verifier(t, t.own_model(), connect={"name": "old-verifier"})
    drafter = await t.connect(Role.DRAFTER, models=(old.model.drafter().offer(),), name="old-drafter")
    forbid_sessions(t, drafter, "IM-2", "it lacks IMAGES")
    image = _image(t)
    stream = await open_stream(t, _with_images(solo_session(t), image), features=FEATURES)
    await _serve(stream.peer, stream.channel, stream.session)
    await stream.peer.refused(stream.channel, "IM-2", ErrorCode.PARAMETERS_UNSUPPORTED)

    async def fetch(peer: Peer) -> int:
        channel, _ = await peer.opening(Assign, "IM-7")
        await peer.send(ImageRequest(digest=image.digest, offset=3, length=image.size - 3), channel)
        await peer.send(ImageRequest(digest=image.digest, offset=0, length=3), channel)
        tail = await peer.expect(ImageData, channel, "IM-3")
        head = await peer.expect(ImageData, channel, "IM-3")
        t.trial.expect("IM-3", "the leader serves other rows than it received", image.data, head.data + tail.data)
        return channel

    first = await _connect_verifier(t, "first-verifier")
    stream = await open_stream(t, _with_images(solo_session(t), image), peer=stream.peer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_serve, stream.peer, stream.channel, stream.session)
        await first.send(old.assigned(), await fetch(first))
    await stream.start()
    second = await _connect_verifier(t, "second-verifier")
    await first.hang_up()
    channel = await fetch(second)
    await second.send(ImageRequest(digest=flip_last_bit(image.digest), offset=0, length=1), channel, wild=True)
    await second.refused(channel, "IM-3", ErrorCode.MESSAGE_INVALID)
    t.trial.expect("IM-2", "a verifier without IMAGES gets a session with images", [], old.assigns)


@image_case("voter/images", "A voter fetches the rows before ENLISTED", "IM-7", "IM-3")
async def voter_fetches(t: LiveHarness) -> None:
    group = await make_group(t)
    image = _image(t)
    group.session = _with_images(group.session, image)
    peer = await group.link(0, features=FEATURES)
    channel = await peer.open(group.enlist_of(0))
    t.trial.expect("IM-7", "the voter skips the rows", image.size, await _serve(peer, channel, group.session))
    await peer.expect(Enlisted, channel, "IM-7")


@image_case("drafter/images", "A drafter attaches without the rows", "IM-2")
async def drafter_needs_no_rows(t: LiveHarness) -> None:
    peer = await t.connect(features=FEATURES)
    work = await attach(peer, _with_images(await t.session(), _image(t)), await t.model())
    await work.detach()


@image_case("stage/images", "A run is answered once it is complete, however many ROWS it takes", "IM-8")
async def stage_waits(t: LiveHarness) -> None:
    head = await reserve_stage(t, await t.connect(Role.VERIFIER, features=FEATURES))
    rows = chain(range(4, 10))
    for index, row in enumerate(rows):
        ahead = len(rows) - 1 - index
        if not ahead:
            await head.peer.silent(head.channel, "IM-8")
        # Send ROWS without waiting for the output.
        await head.ask([row], coordinates=pack(">IIII", index, index, index, ahead))
    for _ in rows:
        await head.answered()  # Check the output in the next PASSED.

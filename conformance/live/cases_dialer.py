"""Sections 4 and 9 with the testee as the one who dials: it checks whom it reached, and says nothing before HELLO."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import trio

from conformance.case import Level
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live.cases_channels import opening
from conformance.live.drafting import attach
from conformance.live.every_role import every_role
from conformance.live.hands import VerifierHand
from conformance.live.hello import hello_of
from conformance.live.peer import CHUNK, Peer
from conformance.live.serving import serve_over
from conformance.live.sessions import make_session
from conformance.live.streams import open_stream
from conformance.live.testee import LiveTestee
from conformance.live.verifying import assign
from conformance.live.voting import make_group
from conformance.reach.dial import why
from conformance.reach.pki import Flaw, Identity
from conformance.verdict import Failed, Skipped
from dsdproto.errors import PeerError
from dsdproto.registry import GREASE_FEATURES, GREASE_KEYS, GREASE_TYPES, ErrorCode, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import decode_message
from dsdproto.wire.frames import FrameDecoder
from dsdproto.wire.messages import Error, Goodbye, Hello, Ready

PEERS = ("peers",)
"""The testee has to dial."""
NOTICED = 0.3
"""Seconds for the testee to decide about two links."""


# ---------------------------------------------------------------- TLS


async def not_trusted(t: LiveTestee, identity: Identity, clause: str, what: str, **context: Any) -> None:
    """The testee says nothing to an acceptor that it must not trust. Under clause T-4 it may send one ERROR."""
    stream = trio.SSLStream(await t.knock(), identity.context(True, **context), server_side=True, https_compatible=True)
    t.trial.wire.event("acceptor", f"was dialed, presents: {what}")
    try:
        with trio.move_on_after(t.trial.seconds(2.0)):
            await stream.do_handshake()
            # In TLS 1.3 both sides may believe that they are done; what counts is that nothing is said.
            hello = Peer("acceptor", t.trial, stream, identity, _hello(t, identity), dialer=False)
            await hello.say_hello()
            data = b""
            while more := await stream.receive_some(CHUNK):
                data += more
                if clause == "T-4" and _may_be_a_refusal(data):
                    continue
                raise Failed(
                    clause, f"the node sends data to an acceptor that it must refuse ({what})", "nothing", data[:32]
                )
    except (trio.BrokenResourceError, OSError) as error:
        t.trial.wire.event("acceptor", why(error)[0])
    finally:
        await trio.aclose_forcefully(stream)


def _may_be_a_refusal(data: bytes) -> bool:
    """Whether the bytes are one ERROR with IDENTITY_MISMATCH on channel 0, or not a whole frame yet (clause E-1)."""
    decoder = FrameDecoder()
    try:
        said = [(frame.channel, decode_message(frame)) for frame in decoder.feed(data)]
    except PeerError:
        return False
    match said:
        case [(0, Error(code=ErrorCode.IDENTITY_MISMATCH))]:
            return not decoder.buffered
    return not said


def _hello(t: LiveTestee, identity: Identity) -> Hello:
    return hello_of(identity, t.rng, (int(t.usual_role),))


async def _refuse_acceptor_certificate(t: LiveTestee, row: Refusal) -> None:
    identity = t.site.dial.authority.identity("stranger", row.invalid, accepts=True)
    await not_trusted(t, identity, row.clause, row.invalid.value)


refusals(_refuse_acceptor_certificate, "dials-",
         title="A dialer refuses an acceptor with an invalid certificate: {invalid.value}", register=every_role,
         bracket=True, needs=PEERS, rows=[
    Refusal("an-expired-certificate", "", "T-5", Flaw.EXPIRED),
    Refusal("another-cluster", "", "T-3", Flaw.FOREIGN),
    Refusal("a-false-authority", "", "T-3", Flaw.FORGED),
    Refusal("a-certificate-from-a-node", "", "T-3", Flaw.BY_A_NODE),
    Refusal("a-certificate-of-another-curve", "", "T-4 N-2", Flaw.OTHER_CURVE, since="draft-2"),
    Refusal("a-certificate-of-an-authority", "", "T-4", Flaw.AN_AUTHORITY, level=Level.SHOULD, since="draft-2"),
    Refusal("a-certificate-of-servers-alone", "", "T-4", Flaw.ONE_SIDE, level=Level.SHOULD, since="draft-2"),
])  # fmt: skip


@every_role(
    "dials-another-protocol",
    "A dialer closes the connection if ALPN selects no protocol",
    "T-2",
    bracket=True,
    needs=PEERS,
)
async def another_protocol(t: LiveTestee) -> None:
    await not_trusted(t, t.identity("stranger"), "T-2", "no ALPN", alpn=None)


# ---------------------------------------------------------------- HELLO


@every_role(
    "dials-and-waits",
    "A dialer sends nothing until it has received HELLO, then HELLO and READY",
    "C-3",
    "T-8",
    needs=PEERS,
)
async def dials_and_waits(t: LiveTestee) -> None:
    peer = await t.accept(greet=False)
    await peer.silent(0, "C-3", 0.4)
    await peer.greet()
    await peer.alive("H-2")


@every_role(
    "dials-into-silence",
    "A dialer that gets no HELLO gives up after 10 seconds",
    "C-5",
    needs=PEERS,
    bracket=True,
    waits=10.0,
)
async def dials_into_silence(t: LiveTestee) -> None:
    peer = await t.accept(greet=False)
    await peer.refused(0, "C-5", ErrorCode.HANDSHAKE_TIMEOUT, within=15.0)


async def _refuse_acceptor_hello(t: LiveTestee, row: Refusal) -> None:
    values = {key: value(t) if callable(value) else value for key, value in row.invalid.items()}
    peer = await t.accept(greet=False, **values)
    await peer.say_hello()
    await peer.refused(0, row.clause, *row.codes)


refusals(_refuse_acceptor_hello, "dials-", also="C-3", register=every_role, bracket=True, needs=PEERS, rows=[
    Refusal("another-node-id", "A dialer refuses a HELLO whose node id differs from the certificate's", "C-5",
            {"node_id": lambda t: t.rng.randbytes(32)}, ErrorCode.IDENTITY_MISMATCH),
    Refusal("a-hello-of-another-cluster", "HELLO of another cluster is refused by a dialer too", "C-5",
            {"cluster": lambda t: t.rng.randbytes(16)}, ErrorCode.CLUSTER_MISMATCH),
    Refusal("a-version-of-the-future", "A dialer also sends VERSION_UNSUPPORTED", "C-7",
            {"version_min": 2, "version_max": 9}, ErrorCode.VERSION_UNSUPPORTED),
    Refusal("an-unknown-feature", "An unknown even feature is refused by a dialer too", "R-1",
            {"features": lambda t: (1, 3, 5, 0xC000 + 2 * t.rng.randrange(1000))}, ErrorCode.VERSION_UNSUPPORTED),
])  # fmt: skip


@every_role(
    "dials-another-ready",
    "A dialer refuses a READY with a wrong digest",
    "C-6",
    bracket=True,
    needs=PEERS,
)
async def another_ready(t: LiveTestee) -> None:
    peer = await t.accept(greet=False)
    await peer.say_hello()
    await peer.meet()
    await peer.expect(Ready, 0, "C-3")
    await peer.say_ready(t.rng.randbytes(32))
    await peer.refused(0, "C-6", ErrorCode.NEGOTIATION_MISMATCH)


@every_role("dials-traffic-first", "Traffic before READY is refused by a dialer too", "C-4", bracket=True, needs=PEERS)
async def traffic_first(t: LiveTestee) -> None:
    peer = await t.accept(greet=False)
    await peer.say_hello()
    await peer.meet()
    await peer.expect(Ready, 0, "C-3")
    await peer.frame(t.rng.choice((*GREASE_TYPES, int(MessageType.PING))), 0, cbor.encode({1: 1}), "before READY")
    await peer.refused(0, "C-4", ErrorCode.MESSAGE_UNEXPECTED)


@every_role("dials-and-greases", "A dialer also sends grease", "R-10", needs=PEERS, revision=2)
async def dials_and_greases(t: LiveTestee) -> None:
    peer = await t.accept()
    hello = peer.arrivals[0]
    said = "HELLO must list exactly one reserved (GREASE) feature"
    t.trial.expect("R-10", said, 1, len({*hello.message.features} & {*GREASE_FEATURES}))
    t.trial.expect(
        "R-10",
        "HELLO must have exactly one reserved (GREASE) map key",
        1,
        len({*cbor.decode(hello.frame.payload)} & {*GREASE_KEYS}),
    )
    await peer.their_grease()
    await peer.alive("H-2")
    types = await peer.their_grease()
    t.trial.expect("R-10", "exactly one frame of a reserved (GREASE) type must follow READY", 1, len(types))


# ---------------------------------------------------------------- channels


@every_role(
    "dials-channel-parity",
    "An acceptor opens even channels: odd ones are refused",
    "CH-1",
    bracket=True,
    needs=PEERS,
    but=(Role.CLIENT,),
)
async def parity(t: LiveTestee) -> None:
    role, message = await opening(t)
    peer = await t.accept(role)
    await peer.send(message, 1, "the acceptor opens even numbers", wild=True)
    await peer.refused(0, "CH-1", ErrorCode.CHANNEL_MISUSED)


@every_role(
    "dials-and-works",
    "A node serves its role over a link that it dialed as over any other",
    "CH-1",
    "C-9",
    "DI-13",
    needs=PEERS,
)
async def works(t: LiveTestee) -> None:
    match t.role:
        case Role.VERIFIER:
            work = await assign(await t.accept(Role.LEADER), await t.session())
            await work.ask()
            await work.ask(work.session.drafts(2))
        case Role.DRAFTER:
            drafts = await attach(await t.accept(Role.LEADER), await t.session(max_tokens=40), await t.model())
            await drafts.propose()
        case Role.VOTER:
            group = await make_group(t)
            leading = await group.lead(peer=await t.accept(Role.LEADER, identity=group.first))
            await leading.prepare(group.session.prompt, (5, 6))
        case Role.CLIENT:
            serving = await serve_over(t, await t.accept(Role.LEADER))
            await serving.start()
            await serving.send_all()
            await serving.peer.alive("H-2")
            await serving.peer.silent(serving.channel, "S-8", 0.1)
        case Role.LEADER:
            model = t.own_model()
            peer = await t.accept(Role.VERIFIER, models=(model.offer(),))
            hand = VerifierHand(t, peer, model)
            t.nursery.start_soon(hand.serve)
            await peer.alive("H-2")
            stream = await open_stream(t, make_session(t.rng, model))
            await stream.start()
            await stream.finish()


def _twins(name: str, title: str, where: Callable[[bytes, bytes], bool]) -> None:
    """:param where: whether a node id is such a one, beside the testee's."""

    async def check(t: LiveTestee) -> None:
        testee = (await t.hello()).node_id
        if not any(where(bytes([first]) + testee[1:], testee) for first in range(256)):
            raise Skipped("cannot generate a lower or higher peer id for this case: the node's id is too extreme")
        await _meet_twice(t, t.site.dial.authority.identity("twin", fits=lambda found: where(found, testee)))

    title = f"Of two links dialed by different sides, the one dialed by the lower node id stays: {title}"
    every_role(name, title, "C-14", needs=PEERS, revision=2 if name == "dials-a-twin" else 1)(check)


def _sign(node_id: bytes) -> int:
    """Of its first byte, where bytes have one: they are numbers without (clause C-14, `as byte strings`)."""
    return node_id[0] >> 7


_twins("dials-a-twin", "the node's is lower", lambda mine, testee: _sign(mine) == _sign(testee) and mine > testee)
_twins("dials-a-lower-twin", "the peer's is lower", lambda mine, testee: _sign(mine) == _sign(testee) and mine < testee)
_twins("dials-a-far-twin", "they differ in the highest bit", lambda mine, testee: _sign(mine) != _sign(testee))


async def _meet_twice(t: LiveTestee, identity: Identity) -> None:
    testee, instance = (await t.hello()).node_id, t.rng.randbytes(8)
    dialed = await t.accept(identity=identity, instance=instance, name="dialed-by-node")
    await dialed.alive("H-2")
    mine = await t.connect(identity=identity, instance=instance, name="dialed-by-suite")
    stays, goes = (dialed, mine) if testee < identity.node_id else (mine, dialed)
    await goes.expect(Goodbye, 0, "C-14")
    await goes.over("C-14")
    await stays.alive("C-14")


@every_role(
    "dials-one-that-restarts",
    "A dialed peer restarts and dials back: the link to its old instance is not a twin of the new one",
    "C-14",
    needs=PEERS,
)
async def dials_one_that_restarts(t: LiveTestee) -> None:
    """Were they twins, the one that the testee dialed would stay: it has the lower node id."""
    testee = (await t.hello()).node_id
    identity = t.site.dial.authority.identity("restarts", fits=lambda found: found > testee)
    earlier = await t.accept(identity=identity, name="earlier-run")
    await earlier.alive("H-2")
    later = await t.connect(identity=identity, name="later-run")
    await later.alive("C-14")
    await trio.sleep(NOTICED)
    await later.alive("C-14")

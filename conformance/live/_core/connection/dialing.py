"""Sections 4 and 9 with the testee as the one who dials: it checks whom it reached, and says nothing before HELLO."""

from __future__ import annotations

from collections.abc import Callable

import trio

from conformance.case import Level
from conformance.live._kit.client import open_stream
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.serving import serve_over
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.links import expect_dial_aborted, opening_message
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import NODE_DIALS, every_role
from conformance.live._kit.sessions import make_session
from conformance.live._kit.verifier import MockVerifier
from conformance.reach.pki import Flaw, Identity
from conformance.verdict import Skipped
from dsdproto.registry import GREASE_FEATURES, GREASE_KEYS, GREASE_TYPES, ErrorCode, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.messages import Goodbye, Ready

NOTICED = 0.3
"""Seconds for the testee to decide about two links."""


async def _refuse_acceptor_certificate(t: LiveHarness, row: Refusal) -> None:
    identity = t.site.dial.authority.identity("stranger", row.invalid, accepts=True)
    await expect_dial_aborted(t, identity, row.clause, row.invalid.value)


refusals(_refuse_acceptor_certificate, "dials-",
         title="A dialer refuses an acceptor with an invalid certificate: {invalid.value}", register=every_role,
         bracket=True, needs=NODE_DIALS, rows=[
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
    needs=NODE_DIALS,
)
async def another_protocol(t: LiveHarness) -> None:
    await expect_dial_aborted(t, t.identity("stranger"), "T-2", "no ALPN", alpn=None)


# ---------------------------------------------------------------- HELLO


@every_role(
    "dials-and-waits",
    "A dialer sends nothing until it has received HELLO, then HELLO and READY",
    "C-3",
    "T-8",
    needs=NODE_DIALS,
)
async def dials_and_waits(t: LiveHarness) -> None:
    peer = await t.accept(greet=False)
    await peer.silent(0, "C-3", 0.4)
    await peer.greet()
    await peer.alive("H-2")


@every_role(
    "dials-into-silence",
    "A dialer that gets no HELLO gives up after 10 seconds",
    "C-5",
    needs=NODE_DIALS,
    bracket=True,
    waits=10.0,
)
async def dials_into_silence(t: LiveHarness) -> None:
    peer = await t.accept(greet=False)
    await peer.refused(0, "C-5", ErrorCode.HANDSHAKE_TIMEOUT, within=15.0)


async def _refuse_acceptor_hello(t: LiveHarness, row: Refusal) -> None:
    values = {key: value(t) if callable(value) else value for key, value in row.invalid.items()}
    peer = await t.accept(greet=False, **values)
    await peer.say_hello()
    await peer.refused(0, row.clause, *row.codes)


refusals(_refuse_acceptor_hello, "dials-", also="C-3", register=every_role, bracket=True, needs=NODE_DIALS, rows=[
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
    needs=NODE_DIALS,
)
async def another_ready(t: LiveHarness) -> None:
    peer = await t.accept(greet=False)
    await peer.say_hello()
    await peer.meet()
    await peer.expect(Ready, 0, "C-3")
    await peer.say_ready(t.rng.randbytes(32))
    await peer.refused(0, "C-6", ErrorCode.NEGOTIATION_MISMATCH)


@every_role("dials-traffic-first", "Traffic before READY is refused by a dialer too", "C-4", bracket=True,
            needs=NODE_DIALS)  # fmt: skip
async def traffic_first(t: LiveHarness) -> None:
    peer = await t.accept(greet=False)
    await peer.say_hello()
    await peer.meet()
    await peer.expect(Ready, 0, "C-3")
    await peer.frame(t.rng.choice((*GREASE_TYPES, int(MessageType.PING))), 0, cbor.encode({1: 1}), "before READY")
    await peer.refused(0, "C-4", ErrorCode.MESSAGE_UNEXPECTED)


@every_role("dials-and-greases", "A dialer also sends grease", "R-10", needs=NODE_DIALS, revision=2)
async def dials_and_greases(t: LiveHarness) -> None:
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
    needs=NODE_DIALS,
    but=(Role.CLIENT,),
)
async def parity(t: LiveHarness) -> None:
    role, message = await opening_message(t)
    peer = await t.accept(role)
    await peer.send(message, 1, "the acceptor opens even numbers", wild=True)
    await peer.refused(0, "CH-1", ErrorCode.CHANNEL_MISUSED)


@every_role(
    "dials-and-works",
    "A node serves its role over a link that it dialed as over any other",
    "CH-1",
    "C-9",
    "DI-13",
    needs=NODE_DIALS,
)
async def works(t: LiveHarness) -> None:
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
            hand = MockVerifier(t, peer, model)
            t.nursery.start_soon(hand.serve)
            await peer.alive("H-2")
            stream = await open_stream(t, make_session(t.rng, model))
            await stream.start()
            await stream.finish()


def _twins(name: str, title: str, where: Callable[[bytes, bytes], bool]) -> None:
    """:param where: whether a node id is such a one, beside the testee's."""

    async def check(t: LiveHarness) -> None:
        testee = (await t.hello()).node_id
        if not any(where(bytes([first]) + testee[1:], testee) for first in range(256)):
            raise Skipped("cannot generate a lower or higher peer id for this case: the node's id is too extreme")
        await _meet_twice(t, t.site.dial.authority.identity("twin", fits=lambda found: where(found, testee)))

    title = f"Of two links dialed by different sides, the one dialed by the lower node id stays: {title}"
    every_role(name, title, "C-14", needs=NODE_DIALS, revision=2 if name == "dials-a-twin" else 1)(check)


def _sign(node_id: bytes) -> int:
    """Of its first byte, where bytes have one: they are numbers without (clause C-14, `as byte strings`)."""
    return node_id[0] >> 7


_twins("dials-a-twin", "the node's is lower", lambda mine, testee: _sign(mine) == _sign(testee) and mine > testee)
_twins("dials-a-lower-twin", "the peer's is lower", lambda mine, testee: _sign(mine) == _sign(testee) and mine < testee)
_twins("dials-a-far-twin", "they differ in the highest bit", lambda mine, testee: _sign(mine) != _sign(testee))


async def _meet_twice(t: LiveHarness, identity: Identity) -> None:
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
    needs=NODE_DIALS,
)
async def dials_one_that_restarts(t: LiveHarness) -> None:
    """Were they twins, the one that the testee dialed would stay: it has the lower node id."""
    testee = (await t.hello()).node_id
    identity = t.site.dial.authority.identity("restarts", fits=lambda found: found > testee)
    earlier = await t.accept(identity=identity, name="earlier-run")
    await earlier.alive("H-2")
    later = await t.connect(identity=identity, name="later-run")
    await later.alive("C-14")
    await trio.sleep(NOTICED)
    await later.alive("C-14")

"""Section 9.1: HELLO, READY, what is negotiated, and who is refused."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.links import refused_hello
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import every_role
from conformance.verdict import Failed, Skipped
from dsdproto.registry import GREASE_FEATURES, GREASE_KEYS, GREASE_TYPES, ErrorCode, MessageType
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Goodbye, ModelOffer, Ping, Pong, Ready


def hello_item(peer: Peer) -> dict[int, Any]:
    """The map of this peer's HELLO, to be spoilt."""
    return cbor.decode(peer.greased(peer.hello))


# ---------------------------------------------------------------- order


@every_role("acceptor-speaks-first", "The acceptor sends HELLO at once", "C-3")
async def acceptor_speaks_first(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()


@every_role("ready-last", "The acceptor sends READY only after the dialer's HELLO and READY", "C-3", "C-6")
async def ready_last(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    await peer.silent(0, "C-3", 0.2)
    await peer.say_hello()
    await peer.silent(0, "C-3", 0.2)
    await peer.say_ready()
    ready = await peer.expect(Ready, 0, "C-3")
    t.trial.expect(
        "C-6", "the digest in READY does not match the two HELLO messages", peer.negotiated(), ready.negotiated
    )
    await peer.alive("H-2")


@every_role("hello-and-ready-together", "HELLO, READY and traffic in one write", "F-4", "C-3")
async def together(t: LiveHarness) -> None:
    from dsdproto.wire.codec import encode_message
    from dsdproto.wire.frames import encode_frame

    peer = await t.connect(greet=False)
    await peer.meet()
    peer._hello_payload = peer.greased(peer.hello)
    hello = encode_frame(int(MessageType.HELLO), 0, peer._hello_payload)
    await peer.raw(hello + encode_message(0, Ready(negotiated=peer.negotiated())))
    await peer.expect(Ready, 0, "C-3")
    await peer.alive("H-2")


@every_role("handshake-byte-by-byte", "A handshake with each byte in its own TLS record", "F-4")
async def byte_by_byte(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.greet(pieces=1)
    await peer.send(Ping(sequence=5), pieces=1)
    await peer.expect(Pong, 0, "H-2")


@every_role("handshake-timeout", "A peer silent for 10 seconds gets HANDSHAKE_TIMEOUT", "C-5", bracket=True, waits=10.0)
async def handshake_timeout(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    await peer.refused(0, "C-5", ErrorCode.HANDSHAKE_TIMEOUT, within=15.0)


@every_role(
    "handshake-stalls",
    "An incomplete HELLO ends with HANDSHAKE_TIMEOUT",
    "C-5",
    bracket=True,
    waits=10.0,
)
async def handshake_stalls(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    payload = peer.greased(peer.hello)
    await peer.raw(len(payload).to_bytes(3, "big") + b"\x02\0\0\0\0" + payload[:20], "HELLO, cut off")
    await peer.refused(0, "C-5", ErrorCode.HANDSHAKE_TIMEOUT, within=15.0)


@every_role("two-hellos", "A second HELLO is refused", "C-2", "C-4", bracket=True)
async def two_hellos(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    await peer.say_hello()
    await peer.say_hello(remark="once more")
    await peer.refused(0, "C-4", ErrorCode.MESSAGE_UNEXPECTED)


@every_role("hello-after-ready", "HELLO and READY in an open connection are refused", "C-2", bracket=True)
async def hello_after_ready(t: LiveHarness) -> None:
    peer = await t.connect()
    await peer.say_hello(remark="once more")
    await peer.refused(0, "C-4", ErrorCode.MESSAGE_UNEXPECTED)
    other = await t.connect()
    await other.say_ready()
    await other.refused(0, "C-4", ErrorCode.MESSAGE_UNEXPECTED)


@every_role("ready-before-hello", "READY before HELLO is refused", "C-1", "C-4", bracket=True)
async def ready_before_hello(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    await peer.say_ready(bytes(32))
    await peer.refused(0, "C-4", ErrorCode.MESSAGE_UNEXPECTED)


@every_role(
    "traffic-before-ready",
    "Before READY only handshake messages are accepted, not even unknown odd types",
    "C-4",
    bracket=True,
)
async def traffic_before_ready(t: LiveHarness) -> None:
    for type_, payload in (
        (MessageType.PING, {1: 1}),
        (MessageType.STATUS_REQUEST, {}),
        (MessageType.GOODBYE, {1: 0}),
        (t.rng.choice(GREASE_TYPES), {1: 1}),
    ):
        for said_hello in (False, True):
            peer = await t.connect(greet=False)
            await peer.meet()
            if said_hello:
                await peer.say_hello()
            await peer.frame(int(type_), 0, cbor.encode(payload))
            await peer.refused(0, "C-4", ErrorCode.MESSAGE_UNEXPECTED)


@every_role("hello-on-a-channel", "HELLO on another channel than 0 is refused", "C-2", "CH-3", bracket=True)
async def hello_on_a_channel(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    await peer.frame(int(MessageType.HELLO), 1, peer.greased(peer.hello))
    await peer.refused(0, "CH-3", ErrorCode.MESSAGE_UNEXPECTED)


# ---------------------------------------------------------------- what HELLO says


@every_role(
    "hello-content", "HELLO has the role under test, ascending lists and limits that apply", "R-6", "C-5", "F-2"
)
async def hello_content(t: LiveHarness) -> None:
    peer = await t.connect()
    their = peer.their
    assert their is not None
    t.trial.expect("C-9", "HELLO does not name the role under test", True, int(t.role) in their.roles)
    if len(their.instance) == 8 and their.instance == bytes(8):
        raise Failed("C-14", "HELLO's `instance` is all zeros; it must be random", "random bytes", their.instance)


@every_role("hello-random", "`instance` is constant; the nonce changes with each connection", "C-14", "C-6")
async def hello_random(t: LiveHarness) -> None:
    first, second = [await (await t.connect(greet=False)).meet() for _ in range(2)]
    t.trial.expect("C-14", "`instance` differs between two connections of one process", first.instance, second.instance)
    t.trial.expect("C-6", "two connections have the same nonce", False, first.nonce == second.nonce)


@every_role(
    "sends-grease",
    "Each connection has a random grease feature, grease key and grease frame",
    "R-10",
)
async def sends_grease(t: LiveHarness) -> None:
    drawn = set()
    for _ in range(6):
        peer = await t.connect()
        their = peer.their
        assert their is not None
        features = [f for f in their.features if f in GREASE_FEATURES]
        t.trial.expect("R-10", "HELLO must list exactly one reserved (GREASE) feature", 1, len(features))
        item = cbor.decode(peer.arrivals[0].frame.payload)
        keys = [key for key in item if key in GREASE_KEYS]
        t.trial.expect("R-10", "HELLO must have exactly one reserved (GREASE) map key", 1, len(keys))
        await peer.their_grease()
        await peer.alive("H-2")
        types = await peer.their_grease()
        t.trial.expect("R-10", "exactly one frame of a reserved (GREASE) type must follow READY", 1, len(types))
        drawn.add((features[0], keys[0], types[0]))
    if len(drawn) == 1:
        raise Failed("R-10", "grease (reserved values) did not vary in six connections", "random values", sorted(drawn))


# ---------------------------------------------------------------- negotiation


@every_role("features-none", "With no features offered none are used, and READY says so", "C-8", "C-6", "C-10")
async def features_none(t: LiveHarness) -> None:
    peer = await t.connect(features=())
    await peer.alive("H-2")


@every_role("features-unknown", "An unknown odd feature is ignored and not negotiated", "R-1", "C-8", "C-6")
async def features_unknown(t: LiveHarness) -> None:
    """The probe for honest answers: the number is random and private, so nobody can have it."""
    probe = t.rng.randrange(0xC001, 0x10000, 2)
    peer = await t.connect(features=(1, 3, 5, probe))
    await peer.alive("H-2")
    assert peer.their is not None
    if probe in peer.their.features:
        raise Failed("C-8", "HELLO claims a nonexistent feature that the suite offered as a probe", "unknown", probe)


@every_role("features-even", "An unknown even feature is refused", "R-1", bracket=True)
async def features_even(t: LiveHarness) -> None:
    probe = t.rng.randrange(0xC000, 0x10000, 2)
    await refused_hello(t, "R-1", ErrorCode.VERSION_UNSUPPORTED, features=(1, 3, 5, probe))


@every_role("roles-unknown", "An unknown odd role is ignored, an unknown even one refused", "R-1", bracket=True)
async def roles_unknown(t: LiveHarness) -> None:
    usual = t.usual_role
    peer = await t.connect(roles=(int(usual), 0xC001))
    await peer.alive("H-2")
    await refused_hello(t, "R-1", ErrorCode.VERSION_UNSUPPORTED, roles=(int(usual), 0xC002))


@every_role("version-future", "A newer peer that still supports version 1 gets version 1", "C-7")
async def version_future(t: LiveHarness) -> None:
    peer = await t.connect(version_max=t.rng.randrange(2, 1 << 16))
    await peer.alive("H-2")


@every_role("version-too-new", "A peer without version 1 gets VERSION_UNSUPPORTED", "C-7", bracket=True)
async def version_too_new(t: LiveHarness) -> None:
    error = await refused_hello(t, "C-7", ErrorCode.VERSION_UNSUPPORTED, version_min=0xFFF0, version_max=0xFFFF)
    if "1" not in error.text:
        raise Failed("C-7", "the ERROR text does not list the supported versions", "... 1 ...", error.text)


@every_role(
    "ready-of-another",
    "READY with a wrong digest is refused: a HELLO was altered, or READY replayed",
    "C-6",
    "C-3",
    bracket=True,
)
async def ready_of_another(t: LiveHarness) -> None:
    before = await t.connect()
    replayed = before.negotiated()
    peer = await t.connect(greet=False)
    await peer.meet()
    await peer.say_hello()
    await peer.say_ready(replayed)
    await peer.refused(0, "C-6", ErrorCode.NEGOTIATION_MISMATCH)


@every_role(
    "ready-with-grease",
    "READY that counts a grease feature as negotiated is refused",
    "C-6",
    "C-8",
    "R-10",
    bracket=True,
)
async def ready_with_grease(t: LiveHarness) -> None:
    import hashlib

    peer = await t.connect(greet=False)
    their = await peer.meet()
    grease = next((f for f in their.features if f in GREASE_FEATURES), None)
    if grease is None:
        raise Failed("R-10", "HELLO lacks the required reserved (GREASE) feature", "one", their.features)
    features = tuple(sorted({1, 3, 5, grease}))
    payload = encode_payload(replace(peer.hello, features=features))
    await peer.say_hello(payload)
    agreed = sorted(set(features) & set(their.features))
    theirs = peer.arrivals[0].frame.payload
    await peer.say_ready(hashlib.sha256(theirs + payload + cbor.encode({1: 1, 2: agreed})).digest())
    await peer.refused(0, "C-6", ErrorCode.NEGOTIATION_MISMATCH)


# ---------------------------------------------------------------- the allowed side of every bound


def _offers(t: LiveHarness, count: int) -> tuple[ModelOffer, ...]:
    """As long as offers may be, with each field that may be left out and without it; none of a vocabulary in use."""
    full = {"profile": t.rng.randbytes(32), "profile_text": "p" * 512}
    return tuple(
        ModelOffer(
            role=(3, 4, 0xFFFF)[number % 3],
            name=f"{number:x}" * 128,
            vocabulary_size=(1, 1 << 24)[number % 2],
            vocabulary_digest=t.rng.randbytes(32),
            max_context=(1, (1 << 32) - 1)[number % 2],
            **(full if number % 2 else {}),
        )
        for number in range(count)
    )


@every_role("hello-at-its-bounds", "HELLO with boundary values is accepted", "R-5", "R-6", "F-2")
async def hello_at_its_bounds(t: LiveHarness) -> None:
    private = tuple(range(0xC001, 0x10000, 2))
    most = {
        "roles": tuple(sorted({int(t.usual_role), *t.rng.sample(private, 15)})),
        "features": tuple(sorted({1, 3, 5, *t.rng.sample(private, 60)})),  # and one of grease
        "agent": "a" * 128,
        "max_payload": (1 << 24) - 1,
        "max_channels": (1 << 16) - 1,
        "heartbeat_ms": 600_000,
    }
    least = {"features": (), "agent": "", "max_payload": 1 << 16, "max_channels": 1, "heartbeat_ms": 600_000}
    for hello, offers in ((most, _offers(t, 16)), (least, _offers(t, 1)), (least, ())):
        peer = await t.connect(models=offers, **hello)
        await peer.alive("R-5")
        await peer.leave()


# ---------------------------------------------------------------- who is there


@every_role(
    "other-node-id", "A HELLO with another node id than the certificate's is refused", "C-5", "T-6", bracket=True
)
async def other_node_id(t: LiveHarness) -> None:
    await refused_hello(t, "C-5", ErrorCode.IDENTITY_MISMATCH, node_id=t.rng.randbytes(32))


@every_role("own-node-id", "A HELLO with the receiver's own node id is refused", "C-5", bracket=True)
async def own_node_id(t: LiveHarness) -> None:
    await refused_hello(t, "C-5", ErrorCode.IDENTITY_MISMATCH, node_id=(await t.hello()).node_id)


@every_role("meets-itself", "A connection of a node with itself is refused", "C-5", bracket=True)
async def meets_itself(t: LiveHarness) -> None:
    """As it comes about when a node's own address is among those that it dials."""
    testee = t.site.dial.authority.testees.get((await t.hello()).node_id)
    if testee is None:
        raise Skipped("the suite does not have this node's key")
    await refused_hello(t, "C-5", ErrorCode.IDENTITY_MISMATCH, identity=testee)


@every_role("other-cluster", "A HELLO of another cluster is refused", "C-5", bracket=True)
async def other_cluster(t: LiveHarness) -> None:
    await refused_hello(t, "C-5", ErrorCode.CLUSTER_MISMATCH, cluster=t.rng.randbytes(16))


@every_role("twins", "Of two links that the same side dialed the newer one stays", "C-14")
async def twins(t: LiveHarness) -> None:
    identity, instance = t.identity("twin"), t.rng.randbytes(8)
    first = await t.connect(identity=identity, instance=instance, name="twin")
    first.closes = False
    second = await t.connect(identity=identity, instance=instance, name="twin")
    await first.expect(Goodbye, 0, "C-14")
    await first.over("C-14")
    await second.alive("C-14")


@every_role("not-twins", "Another process with the same key is not a twin", "C-14")
async def not_twins(t: LiveHarness) -> None:
    identity = t.identity("twin")
    first = await t.connect(identity=identity, name="first")
    second = await t.connect(identity=identity, name="second")
    await second.alive("C-14")
    await first.alive("C-14")


# ---------------------------------------------------------------- fields of HELLO


@every_role("hello-odd-keys", "Unknown odd keys in HELLO and its records are ignored", "R-1")
async def hello_odd_keys(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    item = hello_item(peer)
    item.update({key: peer.noise() for key in sorted(t.rng.sample(range(65, 200, 2), 3))})
    item[8] = {**item[8], 99: "limits of another kind"}
    await peer.say_hello(cbor.encode(dict(sorted(item.items()))))
    await peer.say_ready()
    await peer.expect(Ready, 0, "R-1")
    await peer.alive("H-2")


async def _refuse_hello_field(t: LiveHarness, row: Refusal) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    item = hello_item(peer)
    row.invalid(item)
    await peer.say_hello(cbor.encode(dict(sorted(item.items()))))
    error = await peer.refused(0, row.clause, ErrorCode.MESSAGE_INVALID)
    if error.message_type not in (None, int(MessageType.HELLO)):
        raise Failed("E-1", "ERROR names a message type other than HELLO", int(MessageType.HELLO), described(error))


refusals(_refuse_hello_field, "", also="E-1", register=every_role, bracket=True, rows=[
    Refusal("version-range-empty", "version_min above version_max is refused", "C-7",
            lambda item: item.update({1: 2, 2: 1})),
    Refusal("hello-even-key", "An unknown even key in HELLO is refused", "R-1", lambda item: item.update({64: 0})),
    Refusal("hello-even-key-inside", "An unknown even key in a record of HELLO is refused", "R-1",
            lambda item: item[8].update({66: 0})),
    Refusal("hello-without-nonce", "HELLO without a mandatory field is refused", "R-4", lambda item: item.pop(10)),
    Refusal("hello-short-id", "HELLO with a node id of 31 bytes is refused", "R-5",
            lambda item: item.update({3: bytes(31)})),
    Refusal("hello-roles-descend", "Roles that do not ascend are refused", "R-6",
            lambda item: item.update({5: [4, 2]})),
    Refusal("hello-roles-twice", "A role that is named twice is refused", "R-6", lambda item: item.update({5: [2, 2]})),
    Refusal("hello-features-descend", "Features that do not ascend are refused", "R-6",
            lambda item: item.update({7: [5, 1]})),
    Refusal("hello-small-payload", "A max_payload below 65536 is refused", "R-5",
            lambda item: item[8].update({1: 65535})),
    Refusal("hello-text-for-number", "A field of the wrong type is refused", "R-5", lambda item: item.update({1: "1"})),
])  # fmt: skip

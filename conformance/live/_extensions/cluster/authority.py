"""Section 5: the node under test makes tokens and admits nodes (``--token-command``)."""

from __future__ import annotations

import dataclasses
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime

import trio
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from conformance.case import Level
from conformance.live._kit.joining import MAX_JOIN_PAYLOAD
from conformance.live._kit.newcomer import (
    MAX_WRONG,
    NOT_ADMITTED,
    AuthorityHarness,
    NoService,
    authority_case,
    extension,
    new_key,
    public_bytes,
    request,
    wrong_secret,
)
from conformance.live._kit.peer import ODD_KEYS, ticket_of
from conformance.reach.pki import TLS_NAME
from conformance.verdict import Failed, Inconclusive, Info, Skipped
from dsdproto.identity import JOIN_CONTEXT, JoinToken, join_payload, sign, statement
from dsdproto.registry import ALPN, GREASE_TYPES, PRIVATE_TYPES, ErrorCode
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload, type_of
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Error, Goodbye, Joined, Ping, StatusRequest

QUIET_SECONDS = 0.3


# ---------------------------------------------------------------- who is let in


@authority_case("lets-in", "A node with the token and a proof of its key is admitted", "J-1", "J-3", "J-5", "J-7")
async def lets_in(t: AuthorityHarness) -> None:
    token = await t.token()
    if not token.addresses:
        raise Failed("J-1", "the join token contains no address to connect to", "host:port", "none")
    line = await t.visit(token)
    await t.admitted(line, request(token), "J-3", NOT_ADMITTED)
    await line.over("J-3")


@authority_case("certificates", "The node and CA certificates have the required fields", "T-3", "T-4", "T-5", "J-7")
async def certificates(t: AuthorityHarness) -> None:
    token = await t.token()
    joined = await t.admitted(await t.visit(token), request(token), "J-3", NOT_ADMITTED)
    certificate, authority = t.certified(joined), x509.load_der_x509_certificate(joined.authority)
    try:
        authority.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature) as error:
        raise Failed("T-3", "the CA certificate is not self-signed", "its own signature", error) from error
    basic = extension(authority, x509.BasicConstraints, "T-3")
    problem = "the CA certificate has wrong basic constraints"
    t.trial.expect("T-3", problem, (True, 0), (basic.ca, basic.path_length), fields="cA pathLenConstraint")
    usage = extension(authority, x509.KeyUsage, "T-3")
    got = (usage.key_cert_sign, usage.digital_signature)
    problem = "the CA's key usage must be certificate signing and digital signature"
    t.trial.expect("T-3", problem, (True, True), got, fields="keyCertSign digitalSignature")

    t.trial.expect("T-4", "the node's CA flag is set", False, extension(certificate, x509.BasicConstraints, "T-4").ca)
    usage = extension(certificate, x509.KeyUsage, "T-4")
    got = (usage.digital_signature, usage.key_cert_sign)
    problem = "the node's key usage must be digital signature, not certificate signing"
    t.trial.expect("T-4", problem, (True, False), got, fields="digitalSignature keyCertSign")
    usages = set(extension(certificate, x509.ExtendedKeyUsage, "T-4"))
    needed = {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}
    t.trial.expect("T-4", "extended key usages are missing", [], sorted(map(str, needed - usages)))
    names = extension(certificate, x509.SubjectAlternativeName, "T-4").get_values_for_type(x509.DNSName)
    t.trial.expect("T-4", f"the dNSName {TLS_NAME} is missing", True, TLS_NAME in names)
    now = datetime.now(UTC)
    for each, what in ((certificate, "the node's"), (authority, "the CA's")):
        if not each.not_valid_before_utc <= now <= each.not_valid_after_utc:
            got = f"{each.not_valid_before_utc} to {each.not_valid_after_utc}"
            raise Failed("T-5", f"{what} certificate is not currently valid", now, got)


@authority_case("tls", "Joining uses TLS 1.3 without session tickets", "T-1", "T-7", "J-3")
async def tls(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    t.trial.expect("T-1", "the connection is not TLS 1.3", "TLSv1.3", line.stream.version())
    await t.admitted(line, request(token), "J-3", NOT_ADMITTED)
    t.trial.expect("T-7", "the CA sent a TLS session ticket", False, ticket_of(line.stream))


@authority_case(
    "says-nothing-first",
    "The CA sends nothing before JOIN",
    "J-3",
    "J-10",
    quote="there is no HELLO, no heartbeat and no grease",
)
async def says_nothing_first(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    with trio.move_on_after(QUIET_SECONDS):
        data = await line.receive()
        raise Failed("J-10", "the CA sends data before JOIN", "nothing", data[:32] or line.ended)
    await t.admitted(line, request(token), "J-3", NOT_ADMITTED)


@authority_case("renewal", "A key that joins again gets a new certificate and keeps its node id", "J-9")
async def renewal(t: AuthorityHarness) -> None:
    key, found = new_key(), []
    for number in range(2):
        token = await t.token()
        said = "a node that has joined is not given a new certificate" if number else NOT_ADMITTED
        joined = await t.admitted(await t.visit(token), request(token, key), "J-9", said)
        found.append(t.certified(joined))
    first, second = found
    if first.serial_number == second.serial_number:
        said = "a node that joins again gets its old certificate"
        raise Failed("J-9", said, "a new certificate", f"serial number {second.serial_number:x} again")
    if second.not_valid_after_utc < first.not_valid_after_utc:
        said = "the new certificate expires before the old one"
        raise Failed("J-9", said, f"{first.not_valid_after_utc} or later", second.not_valid_after_utc)


@authority_case(
    "same-name", "Two nodes of one name have different subjects", "T-4", quote="a subject that no other node of the"
)
async def same_name(t: AuthorityHarness) -> None:
    token = await t.token()
    first = t.certified(await t.admitted(await t.visit(token), request(token, name="twin"), "J-3", NOT_ADMITTED))
    token = await t.token()
    line = await t.visit(token)
    await line.send(request(token, name="twin"))
    answer = await line.next("J-3")
    if isinstance(answer, Error):
        raise Info(f"a second node of the same name is refused: {answer.text}")
    if not isinstance(answer, Joined):
        raise Failed("J-3", NOT_ADMITTED, "JOINED or ERROR", line.ended)
    second = t.certified(answer)
    if first.subject == second.subject:
        said = "the CA issues certificates with the same subject to two nodes"
        raise Failed("T-4", said, "two subjects", second.subject.rfc4514_string())


@authority_case(
    "guesses",
    "The join service closes after at most five wrong secrets",
    "J-8",
    quote="The server MUST close the service after at most five wrong secrets",
)
async def guesses(t: AuthorityHarness) -> None:
    token = await t.token()
    for number in range(MAX_WRONG):
        try:
            line = await t.visit(token)
        except NoService:
            if not number:
                raise
            t.trial.note(f"closed after {number} wrong secrets")
            break
        await line.send(wrong_secret(t, token), "a wrong secret")
        await t.refused(line, "J-4", "a wrong secret is not refused")
    if await t.let_in(token):
        raise Failed("J-8", f"the right secret is accepted after {MAX_WRONG} wrong ones", "nothing", "JOINED")


@authority_case(
    "guesses-beside-a-newcomer",
    "The fifth wrong secret also closes the service to peers that are already connected",
    "J-8",
)
async def guesses_beside(t: AuthorityHarness) -> None:
    token = await t.token()
    early = await t.visit(token)
    for number in range(MAX_WRONG):
        try:
            line = await t.visit(token)
        except NoService:
            if not number:
                raise Skipped("cannot test concurrent joins: the CA serves one joining node at a time") from None
            break
        await line.send(wrong_secret(t, token), "a wrong secret")
        await t.refused(line, "J-4", "a wrong secret is not refused")
    await early.send(request(token), "the right secret, too late")
    if isinstance(await early.next("J-8"), Joined):
        said = f"after {MAX_WRONG} wrong secrets, the right one still works on an open connection"
        raise Failed("J-8", said, "ERROR or a close", "JOINED")


@authority_case(
    "guesses-of-strangers",
    "Requests with an unknown secret id do not close the join service",
    "J-8",
    level=Level.SHOULD,
    since="draft-4",
    quote="SHOULD NOT count those with another one",
)
async def guesses_of_strangers(t: AuthorityHarness) -> None:
    token = await t.token()
    for _ in range(MAX_WRONG):
        with suppress(NoService):
            line = await t.visit(token)
            await line.send(request(token, secret_id=t.rng.randbytes(8), secret=t.rng.randbytes(16)), "another token")
            await t.refused(line, "J-4", "an unknown token is not refused")
    if not await t.let_in(token):
        raise Failed("J-8", "requests with unknown secret ids closed the join service", "JOINED", "nothing")


@authority_case("guess-on-one-line", "A connection allows one JOIN: a second one is not answered", "J-3")
async def guess_on_one_line(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    guess = encode_message(0, wrong_secret(t, token))
    await line.raw(guess + encode_message(0, request(token)), "a wrong JOIN, then a right one")
    await t.refused(line, "J-4", "a wrong secret is not refused")


@authority_case(
    "faulty-requests",
    "Any number of requests with an invalid key, proof or name leave the token valid",
    "J-5",
    quote="A request that fails here MUST leave the token good",
    bracket=True,
)
async def faulty_requests(t: AuthorityHarness) -> None:
    token = await t.token()
    key, other, curve = new_key(), new_key(), ec.generate_private_key(ec.SECP384R1())
    good, payload = request(token, key), join_payload(token.secret_id, token.secret, public_bytes(key))
    point = key.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
    compressed = bytes.fromhex("3039301306072a8648ce3d020106082a8648ce3d030107032200") + point
    stranger = public_bytes(curve)
    faults = {
        "no proof": {"proof": b""},
        "a proof that is noise": {"proof": t.rng.randbytes(70)},
        "a proof by another key": {"proof": sign(other, JOIN_CONTEXT, payload)},
        "a proof in another context": {"proof": sign(key, "dsdp-join/2", payload)},
        "a proof for another secret": {"proof": request(token, key, secret=bytes(16)).proof},
        "a proof about another key": {"proof": request(token, other).proof},
        "another key than the proof's": {"public_key": public_bytes(other)},
        "no key": {"public_key": b"", "proof": _proof(key, token, b"")},
        "a compressed point": {"public_key": compressed, "proof": _proof(key, token, compressed)},
        "a key on secp384r1": {
            "public_key": stranger,
            "proof": curve.sign(_stated(token, stranger), ec.ECDSA(hashes.SHA256())),
        },
        "no name": {"name": ""},
        "a path for a name": {"name": "../up"},
        "a name of 49 characters": {"name": "n" * 49},
        "a name in two lines": {"name": "desk\n"},
    }
    for refused, (what, fields) in enumerate(faults.items()):
        try:
            line = await t.visit(token)
        except NoService as error:
            if not refused:
                raise
            raise Failed("J-5", f"{refused} invalid JOINs disable the join token", "a connection", str(error)) from None
        await line.send(dataclasses.replace(good, **fields), what)
        await t.refused(line, "J-5", f"a request with {what} is not refused")


def _stated(token: JoinToken, public: bytes) -> bytes:
    return statement(JOIN_CONTEXT, join_payload(token.secret_id, token.secret, public))


def _proof(key: ec.EllipticCurvePrivateKey, token: JoinToken, public: bytes) -> bytes:
    return key.sign(_stated(token, public), ec.ECDSA(hashes.SHA256()))


@authority_case("once", "A secret admits one node", "J-6", quote="A secret MUST let no more than one node in.")
async def once(t: AuthorityHarness) -> None:
    token = await t.token()
    join = request(token)
    await t.admitted(await t.visit(token), join, "J-3", NOT_ADMITTED)
    for again, what in ((request(token), "another node"), (join, "the same node")):
        try:
            line = await t.visit(token)
        except NoService:
            return  # what the clause asks for, and what J-8 recommends
        await line.send(again, "a used token")
        if isinstance(await line.next("J-6"), Joined):
            raise Failed("J-6", f"a single-use join token works again, for {what}", "ERROR or a close", "JOINED")


@authority_case("once-of-two", "Of two concurrent requests with one token, one is admitted", "J-6")
async def once_of_two(t: AuthorityHarness) -> None:
    token = await t.token()
    lines = [await t.visit(token)]
    try:
        lines.append(await t.visit(token))
    except NoService:
        raise Skipped("cannot test concurrent joins: the CA serves one joining node at a time") from None
    for line in lines:
        await line.send(request(token), "two at once")
    answers = [await line.next("J-3", 10.0) for line in lines]
    count = sum(isinstance(answer, Joined) for answer in answers)
    t.trial.expect("J-6", "wrong number of nodes admitted with one token", 1, count)


@authority_case(
    "closes-behind",
    "The join service stops once the token is used",
    "J-8",
    level=Level.SHOULD,
    quote="SHOULD run only while a token is open",
)
async def closes_behind(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    await t.admitted(line, request(token), "J-3", NOT_ADMITTED)
    await line.close()
    end = trio.current_time() + t.trial.seconds(10.0)
    while trio.current_time() < end:
        try:
            await trio.aclose_forcefully(await t.reach(token))
        except NoService:
            return
        await trio.sleep(0.2)
    said = "the join service keeps running after its token is used"
    raise Failed("J-8", said, "no listener", "a connection", timed=True)


# ---------------------------------------------------------------- other messages, and slow ones

PATIENT_SECONDS = 60.0
"""Clause J-8 has no numbers: what an authority may take for a newcomer that says nothing."""
CROWD = 40


@authority_case(
    "other-messages",
    "Other messages are refused on a joining connection",
    "J-2",
    bracket=True,
    quote="any other message except ERROR on this one",
)
async def other_messages(t: AuthorityHarness) -> None:
    token = await t.token()
    lost = Joined(certificate=b"", authority=b"", cluster=token.cluster)
    for message in (Ping(sequence=t.rng.randrange(99)), StatusRequest(), Goodbye(reason=0), lost):
        line = await t.visit(token)
        await line.send(message, "not on this connection")
        said = f"{type(message).__name__.upper()} on a joining connection is not refused"
        await t.refused(line, "J-2", said, ErrorCode.MESSAGE_UNEXPECTED)


@authority_case("other-channel", "JOIN must be on channel 0", "J-2", bracket=True)
async def other_channel(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    await line.send(request(token), "on channel 1", channel=1)
    said = "JOIN on channel 1 is not refused"
    await t.refused(line, "J-2", said, ErrorCode.MESSAGE_UNEXPECTED)


@authority_case("even-type", "An unknown even type is refused", "R-1", "J-2", bracket=True)
async def even_type(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    kind = t.rng.choice([each for each in PRIVATE_TYPES if each % 2 == 0])
    await line.raw(encode_frame(kind, 0, b"\xa0"), "an unknown even type")
    await t.refused(line, "R-1", "an unknown even type is not refused", ErrorCode.MESSAGE_UNKNOWN)


@authority_case(
    "error-first", "ERROR from a joining node is not answered, and the token stays valid", "E-6", "J-2", bracket=True
)
async def error_first(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    await line.send(Error(code=int(ErrorCode.INTERNAL), clause="E-7", text="join aborted by the suite"))
    await line.over("E-6", 15.0)


@authority_case(
    "unknown-and-in-pieces",
    "Unknown odd types and keys are ignored, and frames may be split arbitrarily",
    "J-10",
    "R-1",
    "F-4",
    quote="Frames of unknown odd types MUST be ignored there as everywhere (R-1)",
)
async def unknown_and_in_pieces(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    odd = [each for each in (*GREASE_TYPES, *PRIVATE_TYPES) if each % 2]
    for channel in (0, 7):
        payload = cbor.encode({t.rng.randrange(256): t.rng.randbytes(5), 1000: [1, [2]]})
        await line.raw(encode_frame(t.rng.choice(odd), channel, payload), "an unknown odd type", pieces=3)
    extra = {t.rng.choice(ODD_KEYS): {1: b"", 2: 3}}
    await t.admitted(line, request(token), "J-10", NOT_ADMITTED, extra=extra, pieces=1)


@authority_case("even-key", "An unknown even key in JOIN is refused", "R-1", bracket=True)
async def even_key(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    await line.send(request(token), "an unknown even key", extra={t.rng.randrange(64, 256, 2): 1})
    await t.refused(line, "R-1", "an unknown even key is not refused", ErrorCode.MESSAGE_INVALID)


@authority_case(
    "malformed", "A malformed JOIN is refused, and the token stays valid", "R-4", "R-5", "B-1", bracket=True
)
async def malformed(t: AuthorityHarness) -> None:
    token = await t.token()
    good = cbor.decode(encode_payload(request(token)))
    invalid, cut = ErrorCode.MESSAGE_INVALID, ErrorCode.CBOR_MALFORMED
    faults: tuple[tuple[str, bytes, str, ErrorCode], ...] = (
        ("no secret", cbor.encode({key: good[key] for key in good if key != 2}), "R-4", invalid),
        ("a secret id of 9 bytes", cbor.encode({**good, 1: bytes(9)}), "R-5", invalid),
        ("a secret of 15 bytes", cbor.encode({**good, 2: token.secret[:15]}), "R-5", invalid),
        ("a key of 1025 bytes", cbor.encode({**good, 3: bytes(1025)}), "R-5", invalid),
        ("a name of 65 bytes", cbor.encode({**good, 5: "n" * 65}), "R-5", invalid),
        ("a byte too few", cbor.encode(good)[:-1], "B-1", cut),
    )
    for what, payload, clause, code in faults:
        line = await t.visit(token)
        await line.raw(encode_frame(type_of(request(token)), 0, payload), what)
        await t.refused(line, clause, f"JOIN with {what} is not refused", code)


@authority_case(
    "payload-too-long",
    "A payload beyond 32768 bytes is refused, from its header alone",
    "J-10",
    "F-3",
    bracket=True,
    quote="On a joining connection a payload MUST have at most 32768 bytes",
)
async def payload_too_long(t: AuthorityHarness) -> None:
    token = await t.token()
    for kind in (type_of(request(token)), GREASE_TYPES[0]):
        line = await t.visit(token)
        header = encode_frame(kind, 0, bytes(MAX_JOIN_PAYLOAD + 1))[:8]
        await line.raw(header, f"the header of a frame of {MAX_JOIN_PAYLOAD + 1} bytes")
        await t.refused(line, "J-10", "a payload of 32769 bytes is not refused", ErrorCode.FRAME_TOO_LONG)


@authority_case("payload-longest", "A payload of 32768 bytes is accepted", "J-10")
async def payload_longest(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    payload = b"\xa1\x01\x59" + (MAX_JOIN_PAYLOAD - 5).to_bytes(2, "big") + bytes(MAX_JOIN_PAYLOAD - 5)
    await line.raw(encode_frame(t.rng.choice(GREASE_TYPES), 0, payload), "the longest legal frame")
    await t.admitted(line, request(token), "J-10", "JOIN after a frame of 32768 bytes is not admitted")


@authority_case("cut-off", "An incomplete JOIN is not used, and the token stays valid", "F-5", bracket=True)
async def cut_off(t: AuthorityHarness) -> None:
    token = await t.token()
    join = encode_message(0, request(token))
    for cut in (0, 5, 40, len(join) - 1):
        line = await t.visit(token)
        await line.raw(join[:cut] or join[:1], "cut off")
        await line.hang_up()


@authority_case(
    "other-protocol",
    "A peer that offers another ALPN protocol, or none, cannot join",
    "J-2",
    bracket=True,
    quote="Joining MUST use a TLS connection with ALPN dsdp-join/1",
)
async def other_protocol(t: AuthorityHarness) -> None:
    token = await t.token()
    for alpn in (ALPN, "h2", None):
        try:
            line = await t.visit(token, alpn=alpn)
        except NoService as error:
            t.trial.wire.event("stranger", str(error))
            continue
        if line.stream.selected_alpn_protocol() not in (None, alpn):
            raise Failed("J-2", "the CA selects a protocol that was not offered", alpn, "another")
        await line.send(request(token), f"ALPN {alpn}")
        with trio.move_on_after(t.trial.seconds(2.0)):
            if data := await line.receive():
                raise Failed("J-2", f"the CA answers a JOIN sent under the wrong ALPN {alpn}", "a close", data[:32])
        await line.hang_up()


# ---------------------------------------------------------------- newcomers that take their time


@authority_case(
    "silent-newcomers",
    "Silent connections do not block a joining node",
    "J-8",
    quote="MUST bound the number of connections at one time and the time for each",
)
async def silent_newcomers(t: AuthorityHarness) -> None:
    token = await t.token()
    mute = await t.reach(token)
    try:
        try:
            await t.visit(token)
            slow = await t.visit(token)
            await slow.raw(encode_message(0, request(token))[:100], "the beginning of JOIN, and no more")
        except NoService:
            t.trial.note("the CA serves few joining nodes at a time")
        if not await t.let_in_soon(token, PATIENT_SECONDS):
            raise Inconclusive(f"joining was still blocked by idle connections after {PATIENT_SECONDS:g} s")
    finally:
        await trio.aclose_forcefully(mute)


@authority_case("crowd", "Many silent connections do not block a joining node for long", "J-8")
async def crowd(t: AuthorityHarness) -> None:
    token = await t.token()
    async with AsyncExitStack() as stack:
        for _ in range(CROWD):
            try:
                stack.push_async_callback(trio.aclose_forcefully, await t.reach(token))
            except NoService:
                break
        if not await t.let_in_soon(token, PATIENT_SECONDS):
            raise Inconclusive(f"joining was still blocked by {CROWD} idle connections after {PATIENT_SECONDS:g} s")


@authority_case("trickle", "A joining connection times out even if bytes keep arriving", "J-8", bracket=True)
async def trickle(t: AuthorityHarness) -> None:
    token = await t.token()
    line = await t.visit(token)
    begin = trio.current_time()
    drops = encode_frame(GREASE_TYPES[0], 0, b"\xa1\x01\x59\x7f\xf0" + bytes(0x7FF0))
    async with trio.open_nursery() as nursery:

        async def drip() -> None:
            for byte in drops:
                await line.raw(bytes([byte]))
                await trio.sleep(0.5)

        nursery.start_soon(drip)
        with trio.move_on_after(t.trial.seconds(PATIENT_SECONDS)):
            answer = await line.next("J-8", PATIENT_SECONDS + 1)
            if answer is not None and not isinstance(answer, Error):
                raise Failed("J-3", "the CA responds although no JOIN was sent", "a close", type(answer).__name__)
            t.trial.note(f"the connection was closed after {trio.current_time() - begin:.0f} s")
            nursery.cancel_scope.cancel()
            return
        raise Inconclusive(f"a connection that trickles bytes is still open after {PATIENT_SECONDS:g} s")

"""Section 4: who may connect, and how the others are refused."""

from __future__ import annotations

import ssl

import trio
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.x509.oid import ExtendedKeyUsageOID

from conformance.case import Level
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.hello import hello_of
from conformance.live._kit.links import expect_dial_aborted
from conformance.live._kit.peer import CHUNK, Peer, described, ticket_of
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import NODE_DIALS, every_role, link_case
from conformance.reach.dial import Refused
from conformance.reach.dial import why as describe_tls_error
from conformance.reach.pki import TLS_NAME, Flaw, Identity
from conformance.verdict import Failed
from dsdproto.identity import node_id_of
from dsdproto.registry import ALPN, ALPN_JOIN, ErrorCode, MessageType
from dsdproto.wire.messages import Error

ERROR_FIRST = bytes((MessageType.ERROR, 0, 0, 0, 0))
"""Type and channel of a frame that refuses who was let in by TLS (clause T-8)."""
HEADER = 3 + len(ERROR_FIRST)
"""Bytes of a frame up to its payload, which may come one by one."""


async def expect_tls_refused(
    t: LiveHarness, identity: Identity, clause: str, what: str, *, alert: bool = True, **how: object
) -> None:
    """The testee lets no byte of HELLO out to a dialer that it must refuse, and says why by a TLS alert or by ERROR."""
    t.trial.wire.event("stranger", f"dials: {what}")
    try:
        stream = await t.site.dial.tls(identity, seconds=t.trial.seconds(), **how)  # type: ignore[arg-type]
    except Refused as refused:
        said, name = str(refused), refused.alert
    else:
        try:
            data = b""
            with trio.fail_after(t.trial.seconds()):
                while len(data) < HEADER and (more := await stream.receive_some(CHUNK)):
                    data += more
            if data:
                t.trial.wire.received("stranger", data)
                if data[3:8] != ERROR_FIRST:
                    said = f"the node sends data to a dialer that it must refuse ({what})"
                    raise Failed(clause, said, "a TLS alert, or ERROR in place of HELLO", data[:32])
            said, name = ("refused by ERROR", "ERROR") if data else ("closed", "")
        except trio.TooSlowError:
            said = f"the node neither refuses nor greets a dialer that it must refuse ({what})"
            raise Failed(clause, said, "a TLS alert", "nothing", timed=True) from None
        except (trio.BrokenResourceError, OSError) as error:
            said, name = describe_tls_error(error)
        finally:
            await trio.aclose_forcefully(stream)
    t.trial.wire.event("stranger", said)
    if alert and not name:
        raise Failed("T-8", f"the node closes a refused connection ({what}) without a TLS alert", "an alert", said)


async def _refuse_dialer_certificate(t: LiveHarness, row: Refusal, *, alert: bool = True) -> None:
    identity = t.site.dial.authority.identity("stranger", row.invalid)
    what = f"{row.invalid.name.lower()} certificate: {row.invalid.value}"
    await expect_tls_refused(t, identity, row.clause, what, alert=alert)


refusals(_refuse_dialer_certificate, "", title="A dialer with an invalid certificate is refused: {invalid.value}",
         register=every_role, bracket=True, rows=[
    Refusal("certificate-expired", "", "T-5 T-8", Flaw.EXPIRED),
    Refusal("certificate-not-yet-valid", "", "T-5 T-8", Flaw.NOT_YET_VALID),
    Refusal("certificate-of-another-cluster", "", "T-3 T-8", Flaw.FOREIGN),
    Refusal("certificate-of-a-false-authority", "", "T-3 T-8", Flaw.FORGED),
    Refusal("certificate-self-signed", "", "T-3 T-8", Flaw.SELF_SIGNED),
    Refusal("certificate-from-a-node", "", "T-3 T-8", Flaw.BY_A_NODE),
    Refusal("certificate-of-another-curve", "", "T-4 N-2", Flaw.OTHER_CURVE, alert=False, since="draft-2"),
    # Clause T-4 has the other side look at these as a SHOULD.
    Refusal("certificate-of-another-usage", "", "T-4", Flaw.WRONG_USAGE, level=Level.SHOULD, alert=False, revision=2,
            since="draft-2"),
    Refusal("certificate-of-an-authority", "", "T-4", Flaw.AN_AUTHORITY, level=Level.SHOULD, alert=False,
            since="draft-2"),
    Refusal("certificate-without-signing", "", "T-4", Flaw.NO_SIGNING, level=Level.SHOULD, alert=False,
            since="draft-2"),
    Refusal("certificate-of-clients-alone", "", "T-4", Flaw.ONE_SIDE, level=Level.SHOULD, alert=False, since="draft-2"),
])  # fmt: skip


@every_role("no-certificate", "A dialer without a certificate is refused", "T-1", "T-8", bracket=True)
async def no_certificate(t: LiveHarness) -> None:
    await expect_tls_refused(t, t.identity("stranger"), "T-1", "no certificate", show=False)


@every_role("tls-1-2", "TLS 1.2 is refused", "T-1", bracket=True)
async def tls_1_2(t: LiveHarness) -> None:
    await expect_tls_refused(t, t.identity("stranger"), "T-1", "TLS 1.2", version=ssl.TLSVersion.TLSv1_2)


@every_role("no-protocol", "A dialer that names no protocol (ALPN) gets no HELLO", "T-2", bracket=True)
async def no_protocol(t: LiveHarness) -> None:
    await expect_tls_refused(t, t.identity("stranger"), "T-2", "no ALPN", alert=False, alpn=None)


@every_role("other-protocol", "A dialer of another protocol (ALPN) gets no HELLO", "T-2", bracket=True)
async def other_protocol(t: LiveHarness) -> None:
    for alpn in ("h2", ALPN_JOIN, "dsdp/2"):
        await expect_tls_refused(t, t.identity("stranger"), "T-2", f"ALPN {alpn}", alert=False, alpn=alpn)


@every_role("plain-tcp", "Plain TCP gets no HELLO", "T-1", "T-9", bracket=True)
async def plain_tcp(t: LiveHarness) -> None:
    stream = await t.site.dial.tcp(t.trial.seconds())
    try:
        with trio.move_on_after(t.trial.seconds(0.5)):
            data = await stream.receive_some(CHUNK)
            if data:
                raise Failed("T-1", "the node sends data without TLS", "nothing", data[:32])
        await stream.send_all(bytes.fromhex("0000030600000000a10107"))
        with trio.move_on_after(t.trial.seconds(2.0)):
            data = await stream.receive_some(CHUNK)
            # A TLS alert record (type 21) is how a TLS stack says that this was no ClientHello.
            if data and data[0] != 21:
                raise Failed(
                    "T-1", "the node answers a frame that came without TLS", "nothing, or a TLS alert", data[:32]
                )
    except (trio.BrokenResourceError, OSError) as error:
        t.trial.wire.event("stranger", describe_tls_error(error)[0])
    finally:
        await trio.aclose_forcefully(stream)


@every_role("no-tickets", "No TLS session tickets: every connection proves both keys again", "T-7")
async def no_tickets(t: LiveHarness) -> None:
    peer = await t.connect()
    await peer.alive("H-2")
    t.trial.expect("T-7", "the node sent a TLS session ticket", False, ticket_of(peer.stream))


@every_role(
    "own-certificate",
    "The node presents a valid node certificate and negotiates DSDP",
    "T-2",
    "T-3",
    "T-4",
    "N-2",
)
async def own_certificate(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    t.trial.expect("T-2", "the node selected the wrong protocol", ALPN, peer.stream.selected_alpn_protocol())
    t.trial.expect("T-1", "the connection is not TLS 1.3", "TLSv1.3", peer.stream.version())
    certificate = peer.certificate
    public = certificate.public_key()
    if not isinstance(public, ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey):
        raise Failed("T-4", "the key is neither P-256 nor Ed25519", "P-256", type(public).__name__)
    node_id_of(public)
    spki = public.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    if spki not in certificate.tbs_certificate_bytes:
        raise Failed("N-2", "SubjectPublicKeyInfo is not in its canonical form", spki, "another encoding")
    extensions = certificate.extensions
    basic = extensions.get_extension_for_class(x509.BasicConstraints).value
    t.trial.expect("T-4", "the certificate is a CA certificate", False, basic.ca)
    usages = set(extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    needed = {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}
    t.trial.expect("T-4", "extended key usages are missing", [], sorted(map(str, needed - usages)))
    names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)
    t.trial.expect("T-4", f"the dNSName {TLS_NAME} is missing", True, TLS_NAME in names)


@every_role("alpn-of-testee", "The node selects dsdp/1 from several ALPN protocols", "T-2")
async def alpn_among_others(t: LiveHarness) -> None:
    peer = await t.connect()
    t.trial.expect("T-2", "the node selected the wrong ALPN protocol", ALPN, peer.stream.selected_alpn_protocol())


# ---------------------------------------------------------------- the node dials, and unusual certificates

OTHER_HOST = "elsewhere.invalid"


@link_case(
    "dials-as-a-node",
    "A dialer uses TLS with its certificate and ALPN, and negotiates with an acceptor that has later versions",
    *("T-1", "T-2", "T-4", "T-6", "T-9", "C-1", "C-2", "C-3", "C-6", "C-7"),
    needs=NODE_DIALS,
)
async def dials_as_a_node(t: LiveHarness) -> None:
    peer = await t.accept(version_max=t.rng.randrange(2, 1 << 16))
    await peer.alive("C-3")  # A PING must be answered.


@link_case("dials-tls-1-2", "A dialer refuses an acceptor that only has TLS 1.2", "T-1", needs=NODE_DIALS)
async def dials_tls_1_2(t: LiveHarness) -> None:
    await expect_dial_aborted(t, t.identity("stranger"), "T-1", "TLS 1.2", version=ssl.TLSVersion.TLSv1_2)


@link_case("dials-a-certificate-not-yet-valid", "A dialer refuses a not yet valid certificate", "T-5", needs=NODE_DIALS)
async def dials_not_yet_valid(t: LiveHarness) -> None:
    flaw = Flaw.NOT_YET_VALID
    await expect_dial_aborted(t, t.site.dial.authority.identity("stranger", flaw), "T-5", flaw.value)


@link_case("certificate-compressed", "A dialer whose key is not in canonical form is refused", "T-4", since="draft-4")
async def compressed(t: LiveHarness) -> None:
    await expect_tls_refused(
        t, t.site.dial.authority.identity("stranger", Flaw.COMPRESSED), "T-4", Flaw.COMPRESSED.value
    )


@link_case(
    "dials-a-certificate-compressed",
    "A dialer refuses a key that is not in canonical form",
    "T-4",
    needs=NODE_DIALS,
    since="draft-4",
)
async def dials_compressed(t: LiveHarness) -> None:
    await expect_dial_aborted(
        t, t.site.dial.authority.identity("stranger", Flaw.COMPRESSED), "T-4", Flaw.COMPRESSED.value
    )


@link_case("refusal-is-said", "An unsupported key type gets a TLS alert or IDENTITY_MISMATCH", "T-8", since="draft-2")
async def refusal_is_explicit(t: LiveHarness) -> None:
    peer = await t.connect(identity=t.site.dial.authority.identity("stranger", Flaw.OTHER_CURVE), greet=False)
    got = "nothing"
    with trio.move_on_after(t.trial.seconds()):
        arrival = await peer.next(0)  # The next message on channel 0, or None if the connection closed.
        got = peer.ended if arrival is None else described(arrival.message)
        if arrival and isinstance(arrival.message, Error) and arrival.message.code == ErrorCode.IDENTITY_MISMATCH:
            return
    if not got.startswith("TLS alert"):
        wanted = "an alert, or IDENTITY_MISMATCH"
        raise Failed("T-8", "a dialer with a P-384 key is refused silently", wanted, got, timed=got == "nothing")


@link_case("names-say-nothing", "A dialer is identified by its key, not by certificate names or SNI", "T-6")
async def names_are_ignored(t: LiveHarness) -> None:
    for host in (None, OTHER_HOST):
        identity = t.site.dial.authority.misnamed()  # A valid certificate with a random common name.
        tcp = await t.site.dial.tcp(t.trial.seconds())
        async with trio.SSLStream(tcp, identity.context(False), server_hostname=host, https_compatible=True) as stream:
            try:
                await stream.do_handshake()
            except trio.BrokenResourceError as error:
                reason = f"a dialer that asks for {host or 'no host'} (SNI) is refused"
                raise Failed("T-6", reason, "a TLS connection", describe_tls_error(error)[0]) from error
            hello = hello_of(identity, t.rng, (int(t.usual_role),))
            peer = Peer(f"asks-for-{host or 'none'}", t.trial, stream, identity, hello)
            t.nursery.start_soon(peer.read)
            await peer.greet()  # The DSDP handshake must succeed too.
            await peer.hang_up()


@link_case(
    "dials-other-names", "An acceptor is identified by its key, not by certificate names", "T-6", needs=NODE_DIALS
)
async def dials_other_names(t: LiveHarness) -> None:
    peer = await t.accept(identity=t.site.dial.authority.misnamed())
    await peer.alive("T-6")

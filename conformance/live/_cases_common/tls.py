"""Edge cases of TLS (section 4.1): outgoing connections, non-canonical keys, and names that must be ignored.

The node under test is the TLS client in the ``dials-*`` cases, and the TLS server in the others.
"""

from __future__ import annotations

import ssl

import trio

from conformance.live.cases_dialer import PEERS as NODE_DIALS
from conformance.live.cases_dialer import not_trusted as expect_dial_aborted
from conformance.live.cases_tls import turned_away as expect_tls_refused
from conformance.live.every_role import link_case
from conformance.live.hello import hello_of
from conformance.live.peer import Peer, described
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.reach.dial import why as describe_tls_error
from conformance.reach.pki import Flaw
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Error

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

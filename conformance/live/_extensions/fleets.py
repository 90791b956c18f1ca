"""Fleet cases (section 5.4). A fleet token is a join token that admits several machines to a cluster.

The node under test is the CA, with a token for two machines (``--fleet-command``).
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import trio
from cryptography import x509

from conformance.case import FLEET_COMMAND
from conformance.live._kit.authority import der
from conformance.live._kit.hello import hello_of
from conformance.live._kit.joining import join_case
from conformance.live._kit.newcomer import (
    MAX_WRONG,
    NOT_ADMITTED,
    AuthorityHarness,
    Key,
    authority_case,
    extension,
    new_key,
    public_bytes,
    request,
    wrong_secret,
)
from conformance.live._kit.peer import Peer
from conformance.reach.command import START_SECONDS
from conformance.reach.dial import Dial, Refused, Unreachable, parse_address
from conformance.reach.pki import Authority, Identity
from conformance.verdict import DOOR as ADAPTER_VIOLATION
from conformance.verdict import Failed, Unsupported
from dsdproto.identity import JoinToken
from dsdproto.registry import ALPN, Feature
from dsdproto.wire.messages import Join, Joined, Renew, Renewed

FLEET_URI, ROLE_URI = "dsdp:fleet:", "dsdp:role:"
RATE_LIMIT_WAIT_S = 2.0
"""Seconds within which a rate limit on failed attempts should allow the next attempt."""


def fleet_case(name: str, title: str, *clauses: str, **more: Any) -> Any:
    return join_case(FLEET_COMMAND, "join-fleet", name, title, *clauses, extension="fleets", **more)


def _san_uris(certificate: x509.Certificate, prefix: str) -> set[str]:
    names = extension(certificate, x509.SubjectAlternativeName, "T-4")
    return {uri for uri in names.get_values_for_type(x509.UniformResourceIdentifier) if uri.startswith(prefix)}


def _request_with_client_key(token: JoinToken) -> Join:
    client = request(token)
    return request(token, client_key=client.public_key, client_proof=client.proof)


async def _wait_for_node(t: AuthorityHarness) -> tuple[JoinToken, Dial]:
    """Return the token and a dialer, once the token's node is listening."""
    token = await t.token()
    dial = Dial(*parse_address(token.addresses[0]), Authority.new())
    try:
        await trio.aclose_forcefully(await dial.tcp(t.trial.seconds(START_SECONDS)))
    except Unreachable as error:
        raise Failed(
            ADAPTER_VIOLATION, f"--{FLEET_COMMAND} does not start a node", "a port", str(error), timed=True
        ) from error
    return token, dial


async def _join(t: AuthorityHarness, token: JoinToken, key: Key | None = None, reason: str = NOT_ADMITTED) -> Joined:
    connection = await t.visit(token)  # Connects to the join port.
    joined = await t.admitted(connection, request(token, key), "FL-2", reason)
    await connection.close()
    return joined


@fleet_case("places", "A fleet of two admits two keys, repeatedly, but not a third", "FL-2", "J-6", "J-9")
async def machine_limit(t: AuthorityHarness) -> None:
    token, _ = await _wait_for_node(t)
    first, second = new_key(), new_key()
    for key in (first, first, second, first):
        await _join(t, token, key, "a key is refused although the fleet has a place for it")
    connection = await t.visit(token)
    await connection.send(request(token), "a third key")
    await t.refused(connection, "FL-2", "a fleet of two admits a third machine")


@fleet_case("guesses", "Wrong secrets do not invalidate a fleet token", "FL-2", "J-8")
async def wrong_secrets(t: AuthorityHarness) -> None:
    token, _ = await _wait_for_node(t)
    for _ in range(MAX_WRONG + 1):
        connection = await t.visit(token)
        await connection.send(wrong_secret(t, token), "a wrong secret")
        await t.refused(connection, "J-4", "a wrong secret is not refused")
        await connection.close()
    if not await t.let_in_soon(token, RATE_LIMIT_WAIT_S):  # Retry a valid JOIN.
        raise Failed("FL-2", "the correct join secret is refused after wrong ones were tried", "JOINED", "none")


@fleet_case("certificates", "Certificates name their fleet, and JOINED has no client certificate", "FL-3")
async def certificates(t: AuthorityHarness) -> None:
    token, _ = await _wait_for_node(t)
    joined = await t.admitted(await t.visit(token), _request_with_client_key(token), "FL-2", NOT_ADMITTED)
    t.trial.expect("FL-3", "a multi-use token must not grant a client certificate", None, joined.client_certificate)
    fleets = _san_uris(t.certified(joined), FLEET_URI)
    if len(fleets) != 1 or not re.fullmatch(f"{FLEET_URI}[0-9a-f]+", min(fleets)):
        raise Failed(
            "FL-3", "the certificate must have exactly one valid fleet id URI", f"{FLEET_URI}HEX", sorted(fleets)
        )
    second = t.certified(await _join(t, token))
    t.trial.expect(
        "FL-3", "one join token yields certificates with different fleet ids", fleets, _san_uris(second, FLEET_URI)
    )


@fleet_case("renewal", "The join port accepts links; renewal keeps fleet, roles and lifetime", "FL-1", "FL-4", "RC-3")
async def renewal(t: AuthorityHarness) -> None:
    (token, dial), key = await _wait_for_node(t), new_key()
    joined = await _join(t, token, key)
    old = t.certified(joined)
    identity = Identity("newcomer", key, (old,), x509.load_der_x509_certificate(joined.authority), Path())
    try:
        stream = await dial.tls(identity, seconds=t.trial.seconds())
    except Refused as error:
        raise Failed("FL-1", f"the join port does not accept a link: {error}", "a link", "none") from error
    t.trial.expect("FL-1", "the wrong ALPN protocol is selected for a link", ALPN, stream.selected_alpn_protocol())
    peer = Peer("machine", t.trial, stream, identity, hello_of(identity, t.rng, (), features=(int(Feature.RENEWAL),)))
    async with stream, trio.open_nursery() as nursery:
        nursery.start_soon(peer.read)
        if Feature.RENEWAL not in (await peer.greet()).features:
            raise Unsupported("this case needs the feature RENEWAL, which the node's HELLO does not list")
        await peer.send(Renew(name="newcomer", public_key=public_bytes(key)))
        renewed = await peer.expect(Renewed, 0, "J-12")
        nursery.cancel_scope.cancel()
    if renewed.certificate is None:
        reason = "a node that joined with a multi-use token is refused certificate renewal"
        raise Failed("FL-4", reason, "a certificate", "none")
    new = x509.load_der_x509_certificate(renewed.certificate)
    for what, prefix in (("fleet", FLEET_URI), ("roles", ROLE_URI)):
        t.trial.expect(
            "FL-4", f"renewal alters the certificate's {what}", _san_uris(old, prefix), _san_uris(new, prefix)
        )
    lifetimes = (each.not_valid_after_utc - each.not_valid_before_utc for each in (old, new))
    t.trial.expect("FL-4", "renewal wrongly changes the length of the certificate's validity period", *lifetimes)


@authority_case("client-roles", "A client certificate has no more roles than its node's", "RC-3", extension="roles")
async def client_roles(t: AuthorityHarness) -> None:
    token = await t.token()
    joined = await t.admitted(await t.visit(token), _request_with_client_key(token), "J-3", NOT_ADMITTED)
    if not (roles := _san_uris(t.certified(joined), ROLE_URI)):
        raise Unsupported("this case needs a join token that limits roles, and this token does not")
    if joined.client_certificate is not None:
        given = _san_uris(x509.load_der_x509_certificate(joined.client_certificate), ROLE_URI)
        if not given or given - roles:
            reason = "the client certificate grants more roles than the node's own certificate"
            raise Failed("RC-3", reason, sorted(roles), sorted(given) or "all")


@fleet_case("no-secret", "A fleet's or another CA's certificate does not replace the secret", "J-16", since="draft-6")
async def no_secret(t: AuthorityHarness) -> None:
    token, _ = await _wait_for_node(t)
    key = new_key()
    certificates = {
        "another CA's": der(Authority.new().certify("newcomer", key.public_key())),
        "a fleet's": (await _join(t, token, key)).certificate,
    }
    for whose, certificate in certificates.items():
        connection = await t.visit(token)
        await connection.send(request(token, key, secret_id=bytes(8), secret=bytes(16), certificate=certificate))
        await t.refused(connection, "J-16", f"{whose} certificate is renewed without a secret")
        await connection.close()

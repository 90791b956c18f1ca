"""Cases for renewal through JOIN (J-16). A server may refuse every renewal, but not grant a wrong one."""

from __future__ import annotations

from dataclasses import replace

from cryptography import x509

from conformance.live._kit.newcomer import NOT_ADMITTED, AuthorityHarness, authority_case, new_key, request
from dsdproto.identity import JoinToken
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Join, Joined

NO_SECRET = {"secret_id": bytes(8), "secret": bytes(16)}


async def _join(t: AuthorityHarness) -> tuple[JoinToken, Joined, Join]:
    """Join, and return a token whose service still runs, the response, and a valid renewal request."""
    token = await t.token()
    key = new_key()
    # Connects to the join port.
    joined = await t.admitted(await t.visit(token), request(token, key), "J-3", NOT_ADMITTED)
    renewal = request(token, key, certificate=joined.certificate, name="renamed", **NO_SECRET)
    return await t.token(), joined, renewal


@authority_case("tokenless-renewal", "A renewed certificate has the same key, name and restrictions", "J-16")
async def renewal(t: AuthorityHarness) -> None:
    token, joined, message = await _join(t)
    connection = await t.visit(token)
    await connection.send(message)
    response = await connection.next("J-3")
    if not isinstance(response, Joined):
        code = getattr(response, "code", None)
        t.trial.expect("J-16", "the renewal is neither granted nor refused", ErrorCode.JOIN_REFUSED, code)
        t.trial.note("the server does not renew certificates through JOIN, which is optional")
        return
    old = x509.load_der_x509_certificate(joined.certificate)
    new = t.certified(response)
    t.trial.expect("J-16", "the renewed certificate has another key", old.public_key(), new.public_key())
    t.trial.expect("J-16", "the renewed certificate has another name", old.subject, new.subject)
    names = [set(each.extensions.get_extension_for_class(x509.SubjectAlternativeName).value) for each in (old, new)]
    t.trial.expect("J-16", "the renewed certificate has other restrictions", *names)


@authority_case("tokenless-refused", "A certificate is not renewed for another key, or without a proof", "J-16")
async def renewal_refused(t: AuthorityHarness) -> None:
    token, joined, message = await _join(t)
    other_key = request(token, new_key(), certificate=joined.certificate, **NO_SECRET)
    forged = joined.certificate[:-1] + bytes([joined.certificate[-1] ^ 1])
    invalid = {
        "for another key": other_key,
        "with another key's proof": replace(message, proof=other_key.proof),
        "although its signature is invalid": replace(message, certificate=forged),
    }
    for how, join in invalid.items():
        connection = await t.visit(token)
        await connection.send(join)
        await t.refused(connection, "J-16", f"a certificate is renewed {how}")
        await connection.close()

"""What a certificate limits its node to: some roles, and a fleet (spec/roles.md, spec/fleets.md).

Both are URIs among its alternative names. Every TLS library hands those out, and none refuses a certificate for them.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from cryptography import x509

from dsdproto.registry import FLEET_URI, ROLE_URI, Role
from reference_nodes.trust.certificates import TrustError

CLIENT_URI = "dsdp:client-of:"

Roles = frozenset[Role] | None
"""None: all."""


class RoleNotCertified(TrustError):
    """A node is to have a role that its certificate does not give it."""

    code = "role-not-certified"


def limit_names(roles: Collection[Role] | None, fleet: bytes | None) -> list[x509.GeneralName]:
    """For a new certificate. Raises :class:`TrustError` for no role at all, which would read as all of them."""
    if roles is not None and not roles:
        raise TrustError("a certificate cannot be limited to no role.")
    uris = [ROLE_URI + role.name.lower() for role in sorted(roles or ())]
    return [x509.UniformResourceIdentifier(uri) for uri in (*uris, *([FLEET_URI + fleet.hex()] if fleet else ()))]


def certified_roles(certificate: x509.Certificate) -> Roles:
    """A name that is not known here limits the node like any other, and gives it nothing."""
    named = _behind(ROLE_URI, certificate)
    return frozenset(role for role in Role if role.name.lower() in named) if named else None


def fleet_of(certificate: x509.Certificate) -> str | None:
    """The id of the fleet that it was issued for, which may be any text."""
    return next(iter(_behind(FLEET_URI, certificate)), None)


def parent_node(certificate: x509.Certificate) -> bytes | None:
    """Return the id of the node that this client joined with, and is revoked with (clause J-15)."""
    text = next(iter(_behind(CLIENT_URI, certificate)), "")
    return bytes.fromhex(text) if re.fullmatch("[0-9a-f]{64}", text) else None


def check_roles(certificate: x509.Certificate, wanted: Iterable[Role]) -> None:
    """Raises :class:`RoleNotCertified`."""
    given = certified_roles(certificate)
    if given is not None and (more := set(wanted) - given):
        raise RoleNotCertified(
            f"this machine joined as {roles_text(given) or 'nothing that is known here'}, "
            f"and cannot be {roles_text(more)}.",
            f"For that, join again with a token of `dsdp token --roles {roles_text(given | more, ',')}`.",
        )


def roles_text(roles: Iterable[Role], between: str = ", ") -> str:
    return between.join(role.name.lower() for role in sorted(roles))


def _behind(prefix: str, certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return [uri.removeprefix(prefix) for uri in uris if uri.startswith(prefix)]

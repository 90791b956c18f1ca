"""Certificate restrictions: the roles that a node may have, and its fleet (spec/roles.md, spec/fleets.md).

Both are URIs in the subject alternative names, which every TLS library exposes and none rejects. Machines that join
with one reusable token, such as those of an autoscaler, share a fleet ID.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from cryptography import x509

from dsdproto.registry import FLEET_URI, ROLE_URI, Role
from reference_nodes.trust.certificates import TrustError

CLIENT_URI = "dsdp:client-of:"
RECOVERABLE_URI = "dsdp:recoverable"

Roles = frozenset[Role] | None
"""A set of allowed roles. None means all roles."""


class RoleNotCertified(TrustError):
    """A node is configured with a role that its certificate does not allow."""

    code = "role-not-certified"


def limit_names(roles: Collection[Role] | None, fleet: bytes | None) -> list[x509.GeneralName]:
    """Return the alternative names that restrict a new certificate to ``roles`` and ``fleet``.

    Raises :class:`TrustError` if ``roles`` is empty, since a certificate that lists no role allows all of them.
    """
    if roles is not None and not roles:
        raise TrustError("a certificate must allow at least one role.")
    uris = [ROLE_URI + role.name.lower() for role in sorted(roles or ())]
    return [x509.UniformResourceIdentifier(uri) for uri in (*uris, *([FLEET_URI + fleet.hex()] if fleet else ()))]


def certified_roles(certificate: x509.Certificate) -> Roles:
    """Return the allowed roles, or None for all. An unknown role name counts as a restriction but grants nothing."""
    named = _uri_values(ROLE_URI, certificate)
    return frozenset(role for role in Role if role.name.lower() in named) if named else None


def fleet_of(certificate: x509.Certificate) -> str | None:
    """Return the ID of the certificate's fleet, or None. The ID is not validated."""
    return next(iter(_uri_values(FLEET_URI, certificate)), None)


def parent_node(certificate: x509.Certificate) -> bytes | None:
    """Return the id of the node that this client joined with, and is revoked with (clause J-15)."""
    text = next(iter(_uri_values(CLIENT_URI, certificate)), "")
    return bytes.fromhex(text) if re.fullmatch("[0-9a-f]{64}", text) else None


def is_recoverable(certificate: x509.Certificate) -> bool:
    """Return whether its issuer lists revocations long enough to renew it a year after it expires (clause J-16)."""
    return "" in _uri_values(RECOVERABLE_URI, certificate)


def check_roles(certificate: x509.Certificate, wanted: Iterable[Role]) -> None:
    """Raise :class:`RoleNotCertified` unless the certificate allows all ``wanted`` roles."""
    given = certified_roles(certificate)
    if given is not None and (more := set(wanted) - given):
        raise RoleNotCertified(
            f"this machine joined as {roles_text(given) or 'a role unknown to this version'}, "
            f"and cannot be {roles_text(more)}.",
            f"To allow that, join again with a token from `dsdp token --roles {roles_text(given | more, ',')}`.",
        )


def roles_text(roles: Iterable[Role], between: str = ", ") -> str:
    return between.join(role.name.lower() for role in sorted(roles))


def _uri_values(prefix: str, certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return [uri.removeprefix(prefix) for uri in uris if uri.startswith(prefix)]

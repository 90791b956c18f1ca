"""HTTP access control: API keys, and protection against cross-site requests and DNS rebinding. No I/O.

A foreign web page can make the user's browser send requests here, even under its own host name if that resolves to this
machine. So a request without a key must address this machine by IP address or as ``localhost``, and must not come from
an origin that was not allowed. A page cannot make the browser add a key that the page does not know.
"""

from __future__ import annotations

import base64
import ipaddress
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from reference_nodes.http.base.errors import ApiError

CONTAINER_HOSTS = frozenset((
    "host.docker.internal", "gateway.docker.internal", "kubernetes.docker.internal", "host.containers.internal",
    "host.lima.internal", "host.rancher-desktop.internal", "host.orb.internal", "host.minikube.internal",
))  # fmt: skip
"""Host names by which containers reach their host. Names under `.internal` cannot be registered."""


@dataclass(frozen=True, slots=True)
class Access:
    """The server's keys and their checks. Keys are ASCII strings without spaces."""

    api_key: str | None = None
    """Key required for every request; None if no key is required."""
    page_key: str | None = None
    """The admin key. It grants all access, is required to change the cluster, and is part of the web UI's URL."""
    allowed_origins: tuple[str, ...] = ()
    """Origins that need no key. A final ``*`` matches any rest."""

    def allows_origin(self, origin: str | None) -> bool:
        """Return whether pages from ``origin`` may call the API. With an API key all may, since they need the key."""
        if self.api_key is not None:
            return True
        if origin is None:  # Desktop clients may send none.
            return "*" in self.allowed_origins
        return any(_matches(origin.lower(), each.lower()) for each in self.allowed_origins)

    def check(self, headers: Mapping[str, str]) -> None:
        """Raise :class:`ApiError` unless a request may use the API. Header names must be lowercase."""
        given = _keys(headers)
        if _among(given, self.api_key) or _among(given, self.page_key):
            return
        if self.api_key is not None:
            what = "The API key is wrong" if given else "This server needs an API key"
            raise ApiError(401, f"{what}: send it as `Authorization: Bearer KEY`.", code="invalid_api_key")
        if self.allows_origin(headers.get("origin")):
            _check_host(headers.get("host", ""))
        else:
            check_same_origin(headers)

    def check_change(self, headers: Mapping[str, str]) -> None:
        """Raise :class:`ApiError` unless a request has the admin key, which allows changing the cluster."""
        if not _among(_keys(headers), self.page_key):
            text = "Changing the cluster needs the admin key. Open the web UI with the URL that `dsdp url` prints."
            raise ApiError(403, text, code="page_key_needed")


def key_of(headers: Mapping[str, str]) -> str:
    """Return the key that a request carries, or an empty string."""
    return next(iter(_keys(headers)), "")


def _keys(headers: Mapping[str, str]) -> list[str]:
    """Return all keys in a request. Clients that support two key headers may put a placeholder in one of them."""
    scheme, _, key = headers.get("authorization", "").partition(" ")
    given = (key.strip() if scheme.lower() == "bearer" else "", headers.get("x-api-key"), headers.get("api-key"))
    # A browser may add Basic credentials by itself, after a proxy has asked for them.
    basic = _basic_key(key.strip()) if scheme.lower() == "basic" and not _is_cross_origin(headers) else ""
    return [key for key in (*given, basic) if key]


def _basic_key(credentials: str) -> str:
    """Return the password of Basic credentials (RFC 7617), or the user name if there is no password."""
    try:
        login = base64.b64decode(credentials, validate=True).decode(errors="replace")
    except ValueError:
        return ""
    user, _, password = login.partition(":")
    return password or user


def check_same_origin(headers: Mapping[str, str]) -> None:
    """Raise :class:`ApiError` if the Host or Origin header shows that a foreign web page sent the request."""
    _check_host(headers.get("host", ""))
    if _is_cross_origin(headers):
        raise origin_not_allowed(headers.get("origin"))


def _is_cross_origin(headers: Mapping[str, str]) -> bool:
    origin = headers.get("origin")
    foreign = origin is not None and _origin_host(origin) != headers.get("host", "").lower()
    return foreign or headers.get("sec-fetch-site") in ("cross-site", "same-site")


def origin_not_allowed(origin: str | None) -> ApiError:
    """Return the error for a cross-origin request to a server without an API key."""
    option = "ORIGIN" if origin and "://" in origin else "'*'"  # Only that matches a missing or opaque origin.
    advice = f"Restart the node with `--allow-origin {option}`, or with an API key."
    return ApiError(403, f"Requests from {origin or 'other sites'} are blocked. {advice}", code="origin_not_allowed")


def _matches(origin: str, pattern: str) -> bool:
    # Browsers omit the default port, so HOST:* includes HOST.
    return f"{origin}:".startswith(pattern[:-1]) if pattern.endswith("*") else origin == pattern.removesuffix("/")


def _check_host(host: str) -> None:
    if not _is_safe_host(host):
        text = f"{host!r} is not an allowed host name: use this server's IP address or localhost, or an API key."
        raise ApiError(403, text, code="host_not_allowed")


def _origin_host(origin: str) -> str | None:
    try:
        return urlsplit(origin).netloc.lower()
    except ValueError:
        return None


def _is_safe_host(host: str) -> bool:
    """Return whether a Host header is safe from DNS rebinding: an IP address or a reserved local name."""
    try:
        name = urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return False
    if name == "localhost" or name.endswith(".localhost") or name in CONTAINER_HOSTS:
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _among(given: Sequence[str], key: str | None) -> bool:
    return key is not None and any(secrets.compare_digest(each.encode(), key.encode()) for each in given)

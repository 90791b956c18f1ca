"""Who may use the HTTP side: keys, and the web pages that a user's browser has open meanwhile. No I/O.

A page from elsewhere can have the user's browser send requests here, also under a name of its own that leads to this
machine. Without a key, only a request counts that names this machine by address or as ``localhost``, and that no page
of another origin has sent. A browser cannot be made to add a key that the page does not know.
"""

from __future__ import annotations

import ipaddress
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from reference_nodes.http.refusals import ApiError

OUTSIDE = frozenset((
    "host.docker.internal", "gateway.docker.internal", "kubernetes.docker.internal", "host.containers.internal",
    "host.lima.internal", "host.rancher-desktop.internal", "host.orb.internal", "host.minikube.internal",
))  # fmt: skip
"""What containers call the machine that they run on. Nobody can buy a name below `.internal`."""


@dataclass(frozen=True, slots=True)
class Access:
    """What opens which door. Keys are strings of ASCII without spaces."""

    api_key: str | None = None
    """needed for every request; None: none is"""
    page_key: str | None = None
    """opens all, and is what changing the cluster needs; part of the page's address"""

    def check(self, headers: Mapping[str, str]) -> None:
        """Whether a request may use the API. ``headers``: names in lower case. Raises :class:`ApiError`."""
        given = _keys(headers)
        if _among(given, self.api_key) or _among(given, self.page_key):
            return
        if self.api_key is not None:
            what = "The API key is wrong" if given else "This server needs an API key"
            raise ApiError(401, f"{what}: send it as `Authorization: Bearer KEY`.", code="invalid_api_key")
        check_place(headers)

    def check_change(self, headers: Mapping[str, str]) -> None:
        """Whether a request may change the cluster. Raises :class:`ApiError`."""
        if not _among(_keys(headers), self.page_key):
            text = "This changes the cluster: open the page with the whole address that this node printed, key and all."
            raise ApiError(403, text, code="page_key_needed")


def key_of(headers: Mapping[str, str]) -> str:
    """The key that a request brings, or an empty string."""
    return next(iter(_keys(headers)), "")


def _keys(headers: Mapping[str, str]) -> list[str]:
    """Clients that know two ways to send a key may fill the other one with a placeholder."""
    scheme, _, key = headers.get("authorization", "").partition(" ")
    given = (key.strip() if scheme.lower() == "bearer" else "", headers.get("x-api-key"), headers.get("api-key"))
    return [key for key in given if key]


def check_place(headers: Mapping[str, str]) -> None:
    """Refuse what a page from elsewhere sent. Raises :class:`ApiError`."""
    host = headers.get("host", "")
    if not _by_address(host):
        text = f"{host!r} is no name of this server: use its address or localhost, or an API key."
        raise ApiError(403, text, code="host_not_allowed")
    origin = headers.get("origin")
    foreign = origin is not None and _place(origin) != host.lower()
    if foreign or headers.get("sec-fetch-site") in ("cross-site", "same-site"):
        text = f"Web pages of {origin or 'other places'} may use this server with an API key only; it has none."
        raise ApiError(403, text, code="origin_not_allowed")


def _place(origin: str) -> str | None:
    try:
        return urlsplit(origin).netloc.lower()
    except ValueError:
        return None


def _by_address(host: str) -> bool:
    """Whether a Host header is one that no foreign name can lead to."""
    try:
        name = urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return False
    if name == "localhost" or name.endswith(".localhost") or name in OUTSIDE:
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _among(given: Sequence[str], key: str | None) -> bool:
    return key is not None and any(secrets.compare_digest(each.encode(), key.encode()) for each in given)

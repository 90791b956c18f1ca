"""List the HTTP APIs of other machines in the cluster, so that a client can fail over if this one is lost."""

from __future__ import annotations

import ipaddress
import re
import socket
from contextlib import suppress
from dataclasses import dataclass

from starlette.types import ASGIApp, Receive, Scope, Send

from reference_nodes.callers.caller import Permission
from reference_nodes.http.base.asgi import Sender
from reference_nodes.http.base.routes import CALLER
from reference_nodes.http.base.service import Service
from reference_nodes.running import Node

API = re.compile(r"http://(?:([A-Za-z0-9._-]{1,253})|\[([0-9A-Fa-f:.]{2,45})\]):[0-9]{1,5}/v1")
"""The API URL format that nodes publish. URLs come from peers and go into headers and links, so they are validated."""
MAX_LINKS = 8
"""Maximum links in the ``Link`` header, because proxies limit header size."""


@dataclass(frozen=True, slots=True)
class AlternateApi:
    """Another machine that serves HTTP."""

    machine: str
    api: str
    local: bool
    """Whether the address is loopback or unspecified, and so only usable on that machine itself."""


def alternate_apis(node: Node) -> list[AlternateApi]:
    """Return the other HTTP-serving machines that this node knows. Empty under ``dsdp serve``."""
    found = []
    # The `dsdp up` controller lists the other machines and their API URLs in its status.
    for other in () if node.upkeep is None else node.upkeep.document()["elsewhere"]:
        if isinstance(other["api"], str) and (match := API.fullmatch(other["api"])):
            found.append(AlternateApi(other["machine"], other["api"], _is_local(match[1] or match[2])))
    return found


def _is_local(host: str) -> bool:
    with suppress(OSError):
        host = socket.inet_ntoa(socket.inet_aton(host))  # Clients take 127.1 for 127.0.0.1.
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.lower().rstrip(".").rpartition(".")[2] == "localhost"
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def for_client(service: Service, scope: Scope) -> list[AlternateApi]:
    """Return the machines that a client can reach, or an empty list if it is not authorized on this node."""
    if not scope[CALLER].may(Permission.API):
        return []
    return [other for other in alternate_apis(service.node) if not other.local]


class LinkHeaderMiddleware:
    """Middleware that lists the other APIs in a ``Link`` header (RFC 8288) of every response, including errors."""

    def __init__(self, app: ASGIApp, service: Service) -> None:
        self._app, self._service = app, service

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        sender = Sender(send)
        if found := for_client(self._service, scope)[:MAX_LINKS]:
            sender.headers.append((b"link", ", ".join(f'<{other.api}>; rel="alternate"' for other in found).encode()))
        await self._app(scope, receive, sender)

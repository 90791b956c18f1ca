"""Guest management for the node's owner: invite, list and remove guests.

A guest is a browser, usually on a phone, that chats and drafts for its own requests. It joins by scanning a QR code
with a one-time ticket, which it exchanges for a key. Each guest gets a separate ASGI application (``GuestApp``), and a
``Visitor`` that limits its requests.
"""

from __future__ import annotations

import hashlib
import math
import time
from contextlib import suppress
from typing import Any

import segno
from starlette.requests import Request as Http
from starlette.responses import JSONResponse, Response

from dsdproto.registry import Role
from reference_nodes.addresses import TUNNELS, address_text, parse_address, split_prefix
from reference_nodes.callers.caller import Permission
from reference_nodes.http.base.asgi import read_body
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.base.options import Invitation
from reference_nodes.http.base.routes import Route
from reference_nodes.http.base.service import Service
from reference_nodes.http.parsers.fields import Fields, read_json
from reference_nodes.http.transport.server import Connections
from reference_nodes.http.webui.guests.app import GuestApp
from reference_nodes.http.webui.guests.dispatch import GuestDispatcher, Visitor, anonymous_visitor, guest_visitor
from reference_nodes.http.webui.guests.models import GuestModels
from reference_nodes.http.webui.guests.registry import MAX_FORM_BYTES, Guest, GuestRegistry
from reference_nodes.http.webui.join_tokens import VALID_SECONDS, reachable
from reference_nodes.http.webui.static import page_routes
from reference_nodes.network.interfaces import InterfaceError, is_loopback


def _invitation_id(ticket: str) -> str:
    """Identify an invitation without revealing its ticket."""
    return hashlib.sha256(ticket.encode()).hexdigest()


class GuestManager:
    """Manages a node's guests. Its port serves them after the first invitation, or at startup if it already has any.

    Raises :class:`ConfigError` where the list of guests cannot be read.
    """

    def __init__(self, service: Service) -> None:
        assert service.node.identity is not None
        self._service, self._node = service, service.node
        self._registry = GuestRegistry(service.node.identity.directory)
        self._models = GuestModels(service.node, service.catalogue)
        self._apps: dict[bytes, GuestApp] = {}
        self._visitors: dict[bytes, Visitor] = {}
        self._invitation_ids: dict[bytes, str] = {}
        """The invitation that each guest redeemed, for those who joined since the node started."""
        anonymous = anonymous_visitor(
            [*page_routes(), Route("/dsdp/guest/enter", self._enter, Permission.PUBLIC, ["POST"])], service
        )
        dispatcher = GuestDispatcher(anonymous, self._visitors)
        self._connections = Connections(dispatcher, dispatcher.identify)
        self._permanent_ticket: str | None = None
        """The non-expiring ticket that was passed to ``on_code``."""
        self.routes = [
            Route("/dsdp/guests", self._invite, Permission.ADMIN, ["POST"]),
            Route("/dsdp/guests/{id}", self._remove, Permission.ADMIN, ["DELETE"]),
        ]
        """Routes to add to the owner's application."""

    def open(self) -> None:
        """Admit the stored guests and show the first QR code."""
        for guest in self._registry.guests.values():
            self._admit(guest)
        self._show_code()

    def listed(self) -> list[dict[str, Any]]:
        """Return the guest list for the owner's web UI."""
        links = self._node.guests.links
        return [
            {
                "id": key.hex(),
                "name": self._registry.guests[key].name,
                "since": self._registry.guests[key].since,
                "linked": key in links and links[key].up,
                "answers": app.answers.begun,
                "invitation": self._invitation_ids.get(key),
            }
            for key, app in self._apps.items()
            if key in self._registry.guests
        ]

    # ------------------------------------------------------------ invitations

    def _invitation(self, seconds: float) -> tuple[Invitation, str]:
        """Create an invitation that is valid for ``seconds``; return it and its ticket. Raises :class:`ApiError`."""
        if Role.LEADER not in self._node.host.machine.roles:
            text = "A phone must connect to a leader. Add it in the web UI of a machine that has the leader role."
            raise ApiError(409, text, code="not_leading")
        origin = self._origin()
        self._registry.check_room()
        ticket = self._registry.ticket(seconds)
        self._node.guests.page = self._connections
        # Browsers do not send the URL fragment, so the ticket never appears in a proxy's log.
        address = f"{origin}/#ticket={ticket}"
        return Invitation(address, [list(row) for row in segno.make_qr(address).matrix]), ticket

    def _origin(self) -> str:
        """Return the URL origin at which a phone can reach the node's port. Raises :class:`ApiError`."""
        config, port = self._node.config, self._node.port
        if port is not None and self._service.options.public_url is not None:
            return self._service.options.public_url.rstrip("/")
        addresses = [parse_address(each) for each in config.advertised]
        with suppress(InterfaceError):
            hosts = sorted(reachable(config), key=lambda host: ":" in host)
            addresses += [(host, port) for host in hosts if port and not is_loopback(host) and "%" not in host]
        if port is None or not addresses:
            text = "This machine is not listening on any network interface. Behind a proxy, use --public-url."
            raise ApiError(409, text, code="not_reachable")
        (host, port), *_ = addresses
        tunnel, name = split_prefix(host)
        scheme = "https" if tunnel == "wss://" else "http"
        return f"{scheme}://{address_text(name, port)}".removesuffix(f":{TUNNELS.get(tunnel, 80)}")

    def _show_code(self) -> None:
        """Show a QR code that never expires. Anyone who sees it also sees the admin key, which can create more."""
        if (show := self._service.options.on_code) is not None:
            with suppress(ApiError):  # The web UI's button reports the reason.
                invitation, self._permanent_ticket = self._invitation(math.inf)
                show(invitation)

    async def _invite(self, http: Http) -> Response:
        (address, code), ticket = self._invitation(VALID_SECONDS)
        expires = int(time.time() + VALID_SECONDS)
        invitation = {"id": _invitation_id(ticket), "address": address, "expires": expires, "code": code}
        return JSONResponse(invitation | {"instance": self._node.hello.instance.hex()})  # A restart voids the ticket.

    # ------------------------------------------------------------ joining and removal

    async def _enter(self, http: Http) -> Response:
        fields = Fields(read_json(await read_body(http, MAX_FORM_BYTES)))
        ticket, name = fields.need("ticket", str), fields.take("name", str)
        fields.end()
        guest, key = await self._registry.enter(ticket, name or "guest")
        self._invitation_ids[guest.id] = _invitation_id(ticket)
        self._admit(guest)
        if (greet := self._service.options.on_guest) is not None:
            greet(guest.name)
        if ticket == self._permanent_ticket:
            self._show_code()
        return JSONResponse({"key": key}, headers={"Cache-Control": "no-store"})

    def _admit(self, guest: Guest) -> None:
        app = self._apps[guest.id] = GuestApp(self._service, guest.id, self._registry, self._models)
        self._visitors[guest.id] = guest_visitor(app.routes, app.service)
        self._node.guests.welcome(guest.id, guest.name)
        self._node.guests.page = self._connections

    async def _remove(self, http: Http) -> Response:
        guest = next((key for key in self._apps if key.hex() == http.path_params["id"]), None)
        if guest is None:
            raise ApiError(404, "No guest device with this id is registered on this machine.", code="unknown_guest")
        await self._registry.remove(guest)
        self._invitation_ids.pop(guest, None)
        if (app := self._apps.pop(guest, None)) is not None:
            self._node.guests.put_out(guest)
            self._visitors.pop(guest).cancel_requests()
            app.answers.stop_all()
        return Response(status_code=204)

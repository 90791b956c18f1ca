"""Mutants (nodes with one injected bug) for role limits in certificates, and WebSocket tunnels. An entry lists name,
bug, violated clause, the case that must detect it, and source patches."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants._linking import ACCEPTS, CONNECTION, DIALS, GATE, LINK, TRANSPORT, before, mutant, unless
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

LIMITS, WEBSOCKET = "reference_nodes.trust.limits", "reference_nodes.network.websocket"
# Source fragments that the mutants replace.
UNCERTIFIED_ROLE = "role in KNOWN_ROLES and role not in (self._certified or ())"
CLAIMED_ROLES = "(*peer.roles, *(offer.role for offer in peer.models))"


def _skip_verification(condition: str) -> tuple[Patch, ...]:
    """Skip certificate verification if ``condition`` holds. It may use `where`, the peer's address."""
    lax = "lax = tls.server_context(self.identity, *PROTOCOLS)\nlax.verify_mode = 0"
    return (
        before("        try:\n            stream = await tls.accept(counting, ", lax, TRANSPORT),
        Patch(TRANSPORT, "tls.accept(counting, self._server,", f"tls.accept(counting, lax if {condition} else self._server,"),
        before("        node_id, name = await _proved(stream, tell=True)", f"if {condition}: return Opened(stream, count, handshake, None)", TRANSPORT),
    )  # fmt: skip


MUTANTS: tuple[Mutant, ...] = (
    # ------------------------------------------------------------ roles
    mutant("drafter-may-verify", "accepts a drafter's certificate as a verifier's", "RC-2", "leader/drafter-poses-as-verifier", unless(UNCERTIFIED_ROLE, "role == Role.VERIFIER")),
    mutant("drafter-may-lead", "accepts a drafter's certificate as a leader's", "RC-2", "role-beyond-certificate", unless(UNCERTIFIED_ROLE, "role == Role.LEADER")),
    mutant("drafter-may-vote", "accepts a drafter's certificate as a voter's", "RC-2", "leader-link/role-beyond-certificate", unless(UNCERTIFIED_ROLE, "role == Role.VOTER")),
    mutant("drafter-may-ask", "accepts a drafter's certificate as a client's", "RC-2", "leader-link/role-beyond-certificate", unless(UNCERTIFIED_ROLE, "role == Role.CLIENT")),
    mutant("drafter-may-be-a-stage", "accepts a drafter's certificate as a stage's", "RC-2", "role-beyond-certificate", unless(UNCERTIFIED_ROLE, "role == Role.STAGE")),
    mutant("one-certified-role-is-enough", "accepts all of a peer's roles if its certificate allows one", "RC-2", "role-beyond-certificate", before("        self._judge_certified((*peer", "if self._certified and self._certified & set(peer.roles): self._certified = None")),
    mutant("dialer-any-role", "accepts any role from a peer that it dials", "RC-2", "client-link/dials-a-role-beyond-certificate", unless(UNCERTIFIED_ROLE, DIALS)),
    mutant("acceptor-any-role", "accepts any role from a peer that dials it", "RC-2", "voter-link/role-beyond-certificate", unless(UNCERTIFIED_ROLE, ACCEPTS)),
    mutant("roles-limited-by-consent", "enforces certificate roles only for peers that offer ROLES", "RC-2", "drafter-link/role-beyond-certificate", before("        self._judge_certified((*peer", "if Feature.ROLES not in peer.features: self._certified = None")),
    mutant("offer-of-any-role", "does not check the offers of HELLO", "RC-2", "offer-beyond-certificate", Patch(CONNECTION, CLAIMED_ROLES, "peer.roles")),
    mutant("later-offer-of-any-role", "does not check OFFERS", "RC-2", "leader/offers-beyond-certificate", Patch(CONNECTION, "self._judge_certified(offer.role for offer in message.models)", "pass")),
    mutant("unknown-role-needs-a-certificate", "refuses a limited peer for a role that nobody knows", "RC-2", "roles-of-certificate", Patch(CONNECTION, UNCERTIFIED_ROLE, "role not in self._certified"), Patch(CONNECTION, "{Role(role).name.lower()} is not among", "{role} is not among")),
    mutant("first-role-of-certificate", "reads only the first role of a certificate", "RC-1", "roles-of-certificate", Patch(LIMITS, "named = _uri_values(ROLE_URI, certificate)", "named = _uri_values(ROLE_URI, certificate)[:1]")),
    mutant("no-role-named-gives-none", "gives no role to a certificate that names none", "RC-1", "roles-of-certificate", Patch(LINK, "certified=self.certified,", "certified=self.certified or frozenset(),"), hopeless=True),
    mutant("unknown-name-gives-all", "gives all roles to a certificate that names only unknown ones", "RC-1", "unknown-role-of-certificate", Patch(LIMITS, "in named) if named else None", "in named) or None")),
    # ------------------------------------------------------------ WebSockets
    mutant("websocket-ends-at-an-empty-message", "treats an empty message as the end of the stream", "W-1", "websocket", Patch(WEBSOCKET, "self._unread = bytes(data)\n", "self._unread, self._over = bytes(data), not data\n")),
    mutant("websocket-drops-fragments", "accepts only the last fragment of a message", "W-1", "websocket", Patch(WEBSOCKET, "events.BytesMessage(data=data):", "events.BytesMessage(message_finished=False):\n                    pass\n                case events.BytesMessage(data=data):")),
    mutant("websocket-compresses", "agrees on compression", "W-1", "websocket", Patch(WEBSOCKET, "AcceptConnection(subprotocol=TUNNEL_PROTOCOL)", "AcceptConnection(TUNNEL_PROTOCOL, [__import__('wsproto.extensions').extensions.PerMessageDeflate()])")),
    mutant("websocket-ignores-text", "ignores a text message", "W-1", "websocket-text", Patch(WEBSOCKET, "case events.Pong():", "case events.Pong() | events.TextMessage():")),
    mutant("websocket-first-subprotocol", "chooses the first subprotocol that is offered", "W-2", "websocket", Patch(WEBSOCKET, "AcceptConnection(subprotocol=TUNNEL_PROTOCOL)", "AcceptConnection(request.subprotocols[0])")),
    mutant("websocket-any-subprotocol", "accepts a WebSocket without the subprotocol", "W-2", "websocket-of-another-kind", Patch(WEBSOCKET, " or TUNNEL_PROTOCOL not in request.subprotocols", ""),
           Patch(WEBSOCKET, "AcceptConnection(subprotocol=TUNNEL_PROTOCOL)", "AcceptConnection(TUNNEL_PROTOCOL if TUNNEL_PROTOCOL in request.subprotocols else None)")),
    mutant("websocket-needs-no-certificate", "admits any peer that connects over WebSocket", "W-3", "websocket-stranger", *_skip_verification("where.startswith('ws://')")),
    mutant("websocket-trusts-the-proxy", "admits any peer that a proxy reports as local", "W-4", "websocket-stranger", *_skip_verification("where == 'near'"),
           before("                stream, begun = CountingStream(tunnel)", "if visitor and visitor.is_loopback: where = 'near'", GATE)),
    mutant("websocket-needs-an-address", "disconnects if a proxy forwards an invalid address", "W-4", "websocket-hint", before("                stream, begun = CountingStream(tunnel)", "if passed and not visitor: return None", GATE)),
)  # fmt: skip

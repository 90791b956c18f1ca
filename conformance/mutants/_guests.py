"""Mutants (nodes with one injected bug) of a leader with guests: drafters that have a key instead of a certificate. An
entry lists name, bug, violated clause, the case that must detect it, and source patches. They run through
`--exec`, the only way to authorize a guest's key."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants._linking import CONNECTION, GATE, before, unless
from conformance.mutants.kinds import STARTED, Mutant
from conformance.mutants.patching import Patch

GUESTS, WEBSOCKET = "reference_nodes.network.guests", "reference_nodes.network.websocket"
WORKERS = "dsdproto.roles.leader.workers"
# Source fragments that the mutants replace.
NOT_INVITED = "neighbour.up.guest and neighbour.node_id != session.guest"
CLAIMED_ROLES = "{*event.peer.roles, *(offer.role for offer in event.peer.models)}"
NO_DRAFTER = "{role for role in roles if role in KNOWN_ROLES} != {Role.DRAFTER}"
KEYS = '[word.removeprefix("key.") for word in request.subprotocols if word.startswith("key.")]'
HAS_OLDER_LINK = "(older := self.links.get(guest)) is not None"


def _mutant(name: str, bug: str, clause: str, case_id: str, *patches: Patch) -> Mutant:
    return Mutant(name, bug, clause, STARTED, (case_id if "/" in case_id else f"leader/guest-{case_id}",), patches)


def _leaks_session(condition: str) -> Patch:
    """Attach a guest to another user's `session` if ``condition`` holds."""
    return unless(NOT_INVITED, condition, WORKERS)


def _sends(condition: str, message: str) -> Patch:
    """Send ``message`` (from module `m`) on a guest's link when ``condition`` holds for an `event`."""
    code = f"import dsdproto.wire.messages as m\nif {condition}: self.send(0, {message})"
    return before("        if isinstance(event, LinkUp):\n", code, GUESTS)


MUTANTS: tuple[Mutant, ...] = (
    # ------------------------------------------------------------ session isolation
    _mutant("guest-is-a-member", "attaches a guest to every session", "G-4", "and-others", Patch(GUESTS, "event = replace(event, guest=True)", "pass")),
    _mutant("guest-of-nobody", "attaches guests to sessions that name none", "G-4", "and-others", _leaks_session("session.guest is None")),
    _mutant("guest-of-anybody", "attaches all guests to a session that names one", "G-4", "and-others", _leaks_session("session.guest is not None")),
    _mutant("guest-by-short-id", "compares only the beginning of a guest's id", "G-4", "and-others", _leaks_session("(session.guest or b'')[:16] == neighbour.node_id[:16]")),
    _mutant("guest-sticks", "uses the guest of the last OPEN for one that names none", "G-4", "and-others",
            Patch("dsdproto.roles.leader.opening", "session.guest = message.guest", "session.guest = open_session.last = message.guest or getattr(open_session, 'last', None)")),
    _mutant("late-guest-gets-all", "attaches a guest to the sessions that are under way when it comes", "G-4", "late", _leaks_session("session.entries"),
            Patch("dsdproto.roles.leader.machine", "own.guest == event.peer.node_id and own.wants_workers", "own.wants_workers")),
    _mutant("returning-guest-is-a-member", "treats a guest as a member when it comes again", "G-4", "late",
            Patch(GUESTS, "event = replace(event, guest=True)", "event = replace(event, guest=vars(owner).setdefault(event.peer.node_id.hex(), self.number) == self.number)")),
    _mutant("guest-with-new-offers-is-a-member", "treats a guest as a member after OFFERS", "G-4", "late", Patch(GUESTS, "event = replace(event, guest=True)", "event = replace(event, guest=not self.lived)"),
            Patch("dsdproto.node", "return self.links.get(event.link, event).guest", "return event.guest")),
    _mutant("guest-after-takeover", "attaches guests to a session that it took over", "G-4", "voter/guest-after-takeover", _leaks_session("session.ballot is not None and session.ballot.view > 0")),
    _mutant("guest-is-not-counted", "attaches a guest beyond max_drafters", "G-4", "counts",
            Patch("dsdproto.roles.leader.opening", "chain_of(contract), message.max_drafters)", "chain_of(contract), message.max_drafters + bool(message.guest))")),
    # ------------------------------------------------------------ key and node id
    _mutant("guest-of-any-key", "gives a link for any key", "G-1", "without-a-key", Patch(GUESTS, "guest in self.known and ", "")),
    _mutant("guest-by-cookie", "accepts a key from a cookie", "G-1", "without-a-key",
            Patch(WEBSOCKET, KEYS, f"{KEYS} + [value[4:].decode() for name, value in request.extra_headers if name == b'cookie']")),
    _mutant("guest-by-address", "accepts a key in the URL", "G-1", "without-a-key", Patch(WEBSOCKET, KEYS, f"{KEYS} + request.target.split('?key=')[1:]"),
            Patch(WEBSOCKET, "request.target != TUNNEL_PATH or GUEST_PROTOCOL", "GUEST_PROTOCOL")),
    _mutant("guest-refused-with-404", "refuses an unknown key with another status", "G-1", "without-a-key", Patch(WEBSOCKET, "403 Forbidden", "404 Not Found")),
    _mutant("guest-key-is-chosen", "chooses the subprotocol that holds the key", "G-1", "drafts", Patch(WEBSOCKET, "subprotocol=GUEST_PROTOCOL", "subprotocol='key.' + keys[0]")),
    _mutant("guest-outstays", "keeps the link of a removed guest open", "G-1", "put-out", Patch(GUESTS, 'link.close("the guest was put out")', "pass")),
    _mutant("guest-comes-back", "gives a new link to a guest that was removed", "G-1", "put-out", Patch(GUESTS, "self.known.pop(guest, None)", "pass")),
    _mutant("guest-id-without-label", "uses the bare digest of a key as the node id", "G-2", "drafts", Patch("dsdproto.identity", 'b"DSDP guest v1\\0" + ', "")),
    _mutant("guest-of-any-id", "believes the node id in a guest's HELLO", "G-2", "of-another-id", unless("self._peer_id is not None and peer.node_id != self._peer_id", "peer.roles == (3,)", CONNECTION)),
    # ------------------------------------------------------------ drafter role only
    _mutant("guest-may-verify", "treats a guest as a verifier", "G-3", "of-another-role", Patch(GUESTS, CLAIMED_ROLES, f"{CLAIMED_ROLES} - {{Role.VERIFIER}}")),
    _mutant("guest-may-ask", "treats a guest as a client", "G-3", "asks", Patch(GUESTS, CLAIMED_ROLES, f"{CLAIMED_ROLES} - {{Role.CLIENT}}")),
    _mutant("guest-offers-anything", "does not check the offers in a guest's HELLO", "G-3", "of-another-role", Patch(GUESTS, CLAIMED_ROLES, "event.peer.roles")),
    _mutant("guest-offers-anything-later", "does not check a guest's OFFERS", "G-3", "offers-a-target", unless(NO_DRAFTER, "self.lived", GUESTS)),
    _mutant("guest-sees-roles", "tells a guest all its roles", "G-3", "is-told-nothing", Patch(GUESTS, "roles=(int(Role.LEADER),), ", "")),
    _mutant("guest-sees-models", "tells a guest its models", "G-3", "is-told-nothing", Patch(GUESTS, "models=(), ", "")),
    _mutant("guest-sees-status", "tells a guest how many others there are", "G-3", "is-told-nothing", Patch(GUESTS, 'lambda: "{}"', "lambda: '{\"guests\": %d}' % len(self.links)")),
    _mutant("guest-sees-load", "sends a guest CAPACITY", "G-3", "is-told-nothing", _sends("isinstance(event, LinkUp)", "m.Capacity(role=2, sessions=0, room=1)")),
    _mutant("guest-is-renewed", "answers a guest's RENEW", "G-3", "is-told-nothing", _sends("isinstance(getattr(event, 'message', None), m.Renew)", "m.Renewed()")),
    _mutant("guest-may-not-revoke", "disconnects on a guest's REVOKED", "G-3", "is-told-nothing", Patch(GUESTS, "            return  # What it says", "            return self.close('no')  # What it says")),
    # ------------------------------------------------------------ link limits
    _mutant("guest-has-two-links", "keeps a guest's older link open", "G-5", "twice", unless(HAS_OLDER_LINK, "True", GUESTS)),
    _mutant("guest-keeps-the-older-link", "gives no link to a guest that has one", "G-5", "twice", before("        opened, options = ", "if older is not None: return", GUESTS), Patch(GUESTS, 'older.close("the guest has a newer link")', "pass")),
    _mutant("guests-crowd-nodes-out", "has one bound for guests and for nodes that dial it", "G-5", "crowd", Patch(GATE, "self._visits.remove(visit)  # Guests", "# Guests"),
            Patch(GATE, "if self._make_room(visit):", "if len(self._visits) < 32 and self._make_room(visit):")),
)  # fmt: skip

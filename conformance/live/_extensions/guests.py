"""Cases for guests: drafters from outside the cluster (section 4.5). None may ever receive another user's prompt.

A guest connects to the leader under test over WebSocket, with a key that the suite has registered there. The suite also
mocks the clients and verifiers. ATTACH is the message that gives a drafter a session, including its prompt.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import trio

from conformance.case import WELCOME, CheckFunction, case
from conformance.case import Rung as SuiteLevel
from conformance.live._kit.client import Stream, open_stream, run_stream, solo_session
from conformance.live._kit.drafter import mock_drafter
from conformance.live._kit.guest import (
    FORBIDDEN,
    HTTP_SWITCHING,
    SUBPROTOCOL,
    Guest,
    GuestPeer,
    registered_guests,
    request,
)
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import CHUNK, described
from conformance.live._kit.recovery import TAKEOVER_TIMEOUT_S, other_member, prepare_takeover, read_all
from conformance.live._kit.sessions import Session
from conformance.live._kit.tunnel import PATH
from conformance.live._kit.verifier import MockVerifier, delayed_by, mock_verifier
from conformance.verdict import Failed, Silence
from dsdproto.identity import spki_of
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import (
    Capacity,
    Offers,
    Open,
    Ready,
    Renew,
    Renewed,
    Revoked,
    Status,
    StatusRequest,
    Verdict,
    Verify,
)

MAX_GUESTS_TRIED = 64
"""Maximum number of guests that the suite connects: twice the reference implementation's limit."""


def guest_case(
    name: str, title: str, *clauses: str, role: Role = Role.LEADER, needs: tuple[str, ...] = (), **more: Any
) -> Callable[[CheckFunction], CheckFunction]:
    """Register a guest case. These run one at a time, so that they do not compete for guest slots."""
    case_id, needs = f"{role.name.lower()}/guest-{name}", (WELCOME, *needs)
    return case(case_id, title, clauses=clauses, rung=SuiteLevel.LIVE, role=role, needs=needs, serial="guests", **more)


# ---------------------------------------------------------------- a guest sees only its own sessions


async def _expect_only_sessions(guest: Guest, *own: Stream) -> None:
    await guest.links[-1].alive("H-2")  # Any ATTACH in flight arrives before the PONG.
    if others := guest.sessions - {stream.session.id for stream in own}:
        reason = "a guest drafter gets the prompt of a session that did not invite it"
        raise Failed("G-4", reason, "no ATTACH", sorted(others))


@guest_case("drafts", "A guest is attached to the session that names it, and its drafts are used", "G-4", "G-1", "G-2")
async def drafts(t: LiveHarness) -> None:
    """Delay each verdict by 30 ms, so that the guest's drafts arrive in time to be accepted."""
    async with registered_guests(t, 1) as (guest,):
        await mock_verifier(t, t.own_model(), twist=delayed_by(0.03))
        await guest.drafts()  # Connect the guest and let it propose.
        stream = await run_stream(t, solo_session(t, max_tokens=40), guest=guest.node_id, origins=True)
        if not guest.sessions:
            raise Failed("L-12", "a guest drafter gets no ATTACH for the session that invited it", "ATTACH", "none")
        if not any(any(block.origins or b"") for block in stream.blocks):
            raise Silence("L-12", "no token from the guest drafter was accepted", "its number in `origins`", "zeros")
        t.trial.expect("G-2", "BLOCK names the wrong drafter", [guest.node_id], list(stream.known.values()))


@guest_case("and-others", "A guest gets no session that names no guest, or another guest", "G-4", "ROLE-1")
async def gets_no_other_sessions(t: LiveHarness) -> None:
    async with registered_guests(t, 3) as (guest, other, absent):
        await mock_verifier(t, t.own_model())
        await guest.drafts()
        await other.drafts()
        # One client opens all sessions, as a node does for all users of its web UI.
        client = await t.connect(Role.CLIENT)
        own = await run_stream(t, solo_session(t), peer=client, guest=guest.node_id)
        for guest_id in (None, absent.node_id, bytes(32), guest.node_id[:-1] + bytes([guest.node_id[-1] ^ 1])):
            await run_stream(t, solo_session(t), peer=client, guest=guest_id)
        others = await run_stream(t, solo_session(t), peer=client, guest=other.node_id)
        await _expect_only_sessions(guest, own)
        await _expect_only_sessions(other, others)


@guest_case("late", "A guest that connects late, reconnects or sends OFFERS gets no other user's session", "G-4")
async def late_guest(t: LiveHarness) -> None:
    """Withhold all verdicts, so that three sessions stay open while the guest connects and reconnects."""
    released = trio.Event()

    async def hold_verdict(
        mock: MockVerifier, channel: int, session: Session, verify: Verify, verdict: Verdict
    ) -> Verdict:
        await released.wait()
        return verdict

    async with registered_guests(t, 2) as (guest, other):
        await mock_verifier(t, t.own_model(), twist=hold_verdict)
        member = await mock_drafter(t, t.own_model().drafter())
        streams = [
            await open_stream(t, solo_session(t), guest=guest_id) for guest_id in (guest.node_id, None, other.node_id)
        ]
        for stream in streams:
            await stream.start()
        first = await guest.drafts()
        await _expect_only_sessions(guest, streams[0])
        await first.peer.leave()
        await guest.drafts()
        await _expect_only_sessions(guest, streams[0])
        # The guest's new link replaces an open one, and the cluster's drafter frees its slots.
        last = await guest.dial(features=(int(Feature.LAYERS),))
        if Feature.LAYERS in last.features:
            await last.send(Offers(models=last.hello.models))
        await member.peer.leave()
        released.set()
        for stream in streams:
            await stream.finish()
        await _expect_only_sessions(guest, streams[0])
        if not guest.sessions:
            raise Failed("L-12", "a late-joining guest drafter gets no ATTACH for its session", "ATTACH", "none")


@guest_case("after-takeover", "A guest gets no session that was taken over", "G-4", "Q-41", role=Role.VOTER)
async def after_takeover(t: LiveHarness) -> None:
    """Disconnect the mock leader, so that the node takes over. One guest connects before that, and one after."""
    async with registered_guests(t, 2) as (early, later):
        takeover = await prepare_takeover(t, max_drafters=8, max_tokens=30)
        await mock_verifier(t, takeover.group.session.model, twist=delayed_by(0.02))
        await early.drafts()
        last = await other_member(t, takeover)
        await takeover.leading.peer.hang_up()
        await last.until(lambda: bool(last.enlists), "Q-41", "no ENLIST of the next view", TAKEOVER_TIMEOUT_S)
        await later.drafts()
        await read_all(t, takeover)
        await _expect_only_sessions(early)
        await _expect_only_sessions(later)


@guest_case("counts", "A guest counts towards `max_drafters`", "G-4", "ROLE-1")
async def counts(t: LiveHarness) -> None:
    async with registered_guests(t, 1) as (guest,):
        await mock_verifier(t, t.own_model())
        drafters = [await guest.drafts(), await mock_drafter(t, t.own_model().drafter())]
        for allowed in (0, 1):
            session = solo_session(t)
            await run_stream(t, session, guest=guest.node_id, max_drafters=allowed)
            for drafter in drafters:
                await drafter.peer.alive("H-2")
            # Count how often the leader attached a drafter to this session.
            num_attached = sum(
                attachment.attach.session == session.id for drafter in drafters for attachment in drafter.seats
            )
            if num_attached > allowed:
                raise Failed(
                    "G-4", "more drafters get the prompt than the client allowed", f"{allowed} at most", num_attached
                )


# ---------------------------------------------------------------- key and node id


async def _forbidden(t: LiveHarness, what: str, subprotocols: list[str], **how: Any) -> None:
    """Check that a WebSocket upgrade request is refused with HTTP 403."""
    _, status = await request(t, subprotocols, **how)
    t.trial.expect("G-1", f"wrong HTTP status for a request with {what}", FORBIDDEN, status)


@guest_case("without-a-key", "Without a known key among the subprotocols there is no link", "G-1", bracket=True)
async def without_a_key(t: LiveHarness) -> None:
    async with registered_guests(t, 1) as (guest,):
        await _forbidden(t, "an unknown key", Guest.new(t).subprotocols)
        await _forbidden(t, "no key", [SUBPROTOCOL])
        await _forbidden(t, "the node id as its key", [SUBPROTOCOL, f"key.{guest.node_id.hex()}"])
        await _forbidden(t, "its key in a cookie", [SUBPROTOCOL], headers=[(b"cookie", f"key={guest.key}".encode())])
        if (await request(t, [SUBPROTOCOL], f"{PATH}?key={guest.key}"))[1] == HTTP_SWITCHING:
            raise Failed("G-1", "the node wrongly accepts a guest key in the URL", "a refusal", HTTP_SWITCHING)
        await guest.dial()


@guest_case("put-out", "A removed guest loses its link and cannot reconnect", "G-1", bracket=True)
async def removed_guest(t: LiveHarness) -> None:
    async with registered_guests(t, 2) as (guest, other):
        link, other_link = await guest.dial(), await other.dial()
        await guest.remove()
        await link.over("G-1")
        await _forbidden(t, "a key that was withdrawn", guest.subprotocols)
        await other_link.alive("G-1")


@guest_case("of-another-id", "A guest cannot claim the node id of another guest or node", "G-2", bracket=True)
async def another_id(t: LiveHarness) -> None:
    async with registered_guests(t, 2) as (guest, other):
        for node_id in (other.node_id, t.identity().node_id):
            peer = await guest.dial(greet=False, node_id=node_id)
            await _refused(peer, "G-2", ErrorCode.IDENTITY_MISMATCH)
        await guest.dial()


# ---------------------------------------------------------------- a drafter, and nothing else


async def _refused(peer: GuestPeer, clause: str, code: ErrorCode, behind: bytes = b"") -> None:
    """Expect a refused handshake, possibly after READY. ``behind`` is sent in one WebSocket message with READY."""
    await peer.meet()  # Receive the node's HELLO.
    await peer.say_hello()
    peer.tunnel.sizes = (CHUNK,)
    ready = Ready(negotiated=peer.negotiated())
    peer.judge.said(0, ready)  # Raw writes bypass channel tracking, so record the message.
    await peer.raw(encode_message(0, ready) + behind)
    answer = await peer.anything(0, clause, "ERROR")
    if not isinstance(answer.message, Ready):
        peer.put_back(answer)
    await peer.refused(0, clause, code)


@guest_case("of-another-role", "A guest gets no link with another role, or with an offer of one", "G-3", bracket=True)
async def another_role(t: LiveHarness) -> None:
    async with registered_guests(t, 1) as (guest,):
        claims: list[dict[str, Any]] = [{"models": (t.own_model().drafter().offer(), t.own_model().offer())}]
        for role in (role for role in Role if role is not Role.DRAFTER):
            claims += [{"roles": (role,), "models": ()}, {"roles": (Role.DRAFTER, role)}]
        for claim in claims:
            await _refused(await guest.dial(greet=False, **claim), "G-3", ErrorCode.ROLE_UNSUPPORTED)


@guest_case("asks", "A guest that claims the client role cannot pipeline OPEN after READY", "G-3", bracket=True)
async def pipelined_open(t: LiveHarness) -> None:
    async with registered_guests(t, 1) as (guest,):
        verifier = await mock_verifier(t, t.own_model())
        peer, session = await guest.dial(greet=False, roles=(Role.CLIENT, Role.DRAFTER)), solo_session(t)
        opening = Open(session=session.id, contract=session.contract, max_drafters=0, origins=0)
        peer.judge.wild.add(1)
        await _refused(peer, "G-3", ErrorCode.ROLE_UNSUPPORTED, encode_message(1, opening))
        await verifier.peer.alive("H-2")
        t.trial.expect("G-3", "the leader wrongly lets an untrusted guest drafter open a session", [], verifier.assigns)


@guest_case("offers-a-target", "A guest cannot offer a target later", "G-3", needs=("LAYERS",), bracket=True)
async def offers_a_target(t: LiveHarness) -> None:
    async with registered_guests(t, 1) as (guest,):
        peer = await guest.dial(features=(int(Feature.LAYERS),))
        if Feature.LAYERS not in peer.features:
            return  # Without the feature, OFFERS is ignored (clause C-17).
        await peer.send(Offers(models=peer.hello.models))
        await peer.alive("G-3")
        # Deliberately invalid, so exempt from the suite's own checks.
        await peer.send(Offers(models=(t.own_model().offer(),)), wild=True)
        await peer.refused(0, "G-3", ErrorCode.ROLE_UNSUPPORTED)


@guest_case("is-told-nothing", "A guest learns of no role, model, status, load or certificate", "G-3")
async def no_cluster_data(t: LiveHarness) -> None:
    async with registered_guests(t, 1) as (guest,):
        peer = await guest.dial(features=(int(Feature.RENEWAL), int(Feature.LAYERS)))
        assert peer.their is not None  # The node's HELLO.
        t.trial.expect("G-3", "HELLO to a guest drafter must list only LEADER", (int(Role.LEADER),), peer.their.roles)
        t.trial.expect("G-3", "HELLO leaks the model list to an untrusted guest drafter", (), peer.their.models)
        await peer.send(Capacity(role=int(Role.VERIFIER), sessions=0, room=8))
        await peer.send(Revoked(number=1, nodes=peer.peer_id, signature=b""))
        if Feature.RENEWAL in peer.features:
            await peer.send(Renew(name="guest", public_key=spki_of(peer.identity.key.public_key())))
            await peer.send(Renewed())
        await peer.send(StatusRequest())
        status = await peer.expect(Status, 0, "G-3")
        t.trial.expect("G-3", "STATUS leaks data to an untrusted guest drafter", "{}", status.document)
        await peer.alive("G-3")
        for arrival in peer.arrivals:
            if isinstance(arrival.message, Capacity | Offers | Renew | Renewed | Revoked):
                raise Failed("G-3", "cluster data leaks to a guest drafter", "nothing", described(arrival.message))


# ---------------------------------------------------------------- one link per guest, and a limit on guests


@guest_case("twice", "A guest's newer link ends its older one, whatever their instances", "G-5")
async def twice(t: LiveHarness) -> None:
    async with registered_guests(t, 1) as (guest,):
        older = await guest.dial()
        for instance in (older.hello.instance, t.rng.randbytes(8)):
            newer = await guest.dial(instance=instance)
            await older.over("G-5")
            await newer.alive("G-5")
            older = newer


@guest_case("crowd", "Nodes can still connect when the leader's guest limit is reached", "G-5")
async def guest_limit(t: LiveHarness) -> None:
    """Register and connect guests until the leader refuses one or the suite's limit is reached, then run a session."""
    async with registered_guests(t, 1) as guests:
        verifier = await mock_verifier(t, t.own_model())
        await guests[0].dial()
        while len(guests) < MAX_GUESTS_TRIED and await (guest := Guest.new(t)).welcome():
            guests.append(guest)
            tunnel, status = await request(t, guest.subprotocols)
            if status != HTTP_SWITCHING:
                break
            await guest.link(tunnel)
        t.trial.note(f"{sum(bool(guest.links) for guest in guests)} guests have a link, of {MAX_GUESTS_TRIED} at most")
        await verifier.peer.alive("G-5")
        try:
            client = await t.connect(Role.CLIENT)
            await client.alive("G-5")
        except Failed as error:
            raise error.restated("G-5", "a node cannot connect while guests are connected") from error
        await run_stream(t, solo_session(t), peer=client)

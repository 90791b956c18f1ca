"""A peer's `max_channels` limits the channels opened to it, summed over all its roles, but not those it opens (CH-5).

These cases give the node under test a reason to exceed the limit. The suite's traffic monitor reports it if it does.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import trio

from conformance.live._kit.client import Stream, open_stream, quorum_session, resume_at, run_stream, solo_session
from conformance.live._kit.drafter import MockDrafter
from conformance.live._kit.failover import MockGroup
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import serve, serve_idle_quorum
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.links import open_channel
from conformance.live._kit.register import VOTING, every_role, live_case
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.live._kit.voter import MockMember
from dsdproto.registry import DismissReason, Role
from dsdproto.wire.messages import Opened

ROLE_SETS = (
    (Role.DRAFTER, Role.VERIFIER),
    (Role.DRAFTER, Role.VOTER),
    (Role.VERIFIER, Role.VOTER),
    (Role.DRAFTER, Role.VERIFIER, Role.VOTER),
)
ADMISSION_WAIT_S = 1.0


async def _is_admitted(stream: Stream) -> bool:
    """Wait briefly for OPENED. A leader without a free channel may refuse or delay the session."""
    with trio.move_on_after(stream.peer.trial.seconds(ADMISSION_WAIT_S)):
        arrival = await stream.peer.next(stream.channel)
        return arrival is not None and isinstance(arrival.message, Opened)
    return False


async def leader_shares_limit(t: LiveHarness, *, roles: tuple[Role, ...], limit: int) -> None:
    """Run two concurrent sessions, each of which could use one channel per role of the same mock peer.

    The mock verifier withholds its verdicts until both sessions have been requested, so that they overlap.
    """
    model = t.own_model()
    offers = tuple(offer for offer in (model.drafter().offer(), model.offer()) if offer.role in roles)
    if Role.VOTER in roles:
        await t.need_role(Role.VOTER)
        await t.keep("voters")  # Keep other cases from connecting voters until this one ends.
        await MockMember(t, model, t.identity("member")).link()
        shared = MockMember(t, model, t.identity("shared"))
        await shared.link(*roles, models=offers, max_channels=limit)
        peer = shared.peer
    else:
        peer = await t.connect(*roles, models=offers, max_channels=limit)
    if Role.VERIFIER in roles:
        verifier = MockVerifier(t, peer, model, allowed=0)
        t.nursery.start_soon(verifier.serve)
    else:
        verifier = await mock_verifier(t, model, allowed=0)
    t.nursery.start_soon(MockDrafter(t, peer, model.drafter()).serve)
    await peer.alive("H-2")

    admitted = []
    for count in (1, 2):
        stream = await open_stream(t, quorum_session(t) if Role.VOTER in roles else solo_session(t))
        if count * len(roles) <= limit:
            await stream.start()
        elif not await _is_admitted(stream):
            continue
        admitted.append(stream)
    verifier.allow()
    for stream in admitted:
        await stream.finish()
    await peer.alive("CH-5")


def _register_leader_cases() -> None:
    for roles in ROLE_SETS:
        names = [role.name.lower() for role in roles]
        options: dict[str, Any] = {"extension": "quorum", **VOTING} if Role.VOTER in roles else {}
        for limit in (len(roles) - 1, len(roles)):
            live_case(
                f"leader/max-channels-{limit}-{'-'.join(names)}",
                f"The roles of one peer ({', '.join(names)}) share its max_channels of {limit}",
                "CH-5",
                since="draft-6",
                **options,
            )(partial(leader_shares_limit, roles=roles, limit=limit))


_register_leader_cases()


@live_case("client/max-channels-shared", "OPEN and RESUME share a peer's max_channels", "CH-5", "Q-53", since="draft-6")
async def client_shares_limit(t: LiveHarness) -> None:
    """Disconnect the client's leader while another session occupies the only channel to one of the voters."""
    if Role.LEADER in (await t.hello()).roles:
        await t.keep("voters")
    full = await serve_idle_quorum(t, max_channels=1)
    free = await t.connect(Role.VOTER)
    leader = t.identity("leader")
    group = leader.node_id + full.peer.identity.node_id + free.identity.node_id
    # A mock leader that has received the client's OPEN.
    server = await serve(t, quorum=True, identity=leader, group=group)
    await server.start()
    await server.peer.alive("H-2")
    await server.peer.hang_up()
    mock_group = MockGroup(server, [full.peer, free])
    await mock_group.go_on(await mock_group.anywhere())  # Waits for the client's RESUME at any voter.
    await full.peer.alive("CH-5")


@every_role(
    "max-channels-one-direction",
    "Channels that a peer opens do not count against its own max_channels",
    "CH-5",
    but=(Role.CLIENT,),
    since="draft-6",
)
async def one_direction(t: LiveHarness) -> None:
    """Advertise a limit of one channel, and check that two work if the mock opens at least one of them."""
    if t.role is Role.LEADER:
        peer = await t.connect(Role.CLIENT, Role.VERIFIER, models=(t.own_model().offer(),), max_channels=1)
        t.nursery.start_soon(MockVerifier(t, peer, t.own_model()).serve)
        await run_stream(t, solo_session(t), peer=peer)
    elif t.role is Role.VOTER:
        group = await make_group(t)
        peer = await group.link(0, Role.CLIENT, Role.LEADER, max_channels=1)
        leader = await group.lead(peer=peer)
        reader = await resume_at(peer, group, group.session.prompt)
        await reader.started()
        await leader.dismiss(int(DismissReason.SESSION_ENDED))
    else:
        peer = await t.connect(max_channels=1)
        for _ in range(2):
            await open_channel(t, peer)

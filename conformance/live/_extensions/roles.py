"""Cases for section 4.4: a peer gets no role beyond those in its certificate."""

from __future__ import annotations

from conformance.live._kit.client import open_stream, run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import Peer
from conformance.live._kit.register import NODE_DIALS, every_role, link_case, live_case
from conformance.live._kit.verifier import mock_verifier
from conformance.reach.pki import Identity
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Offers

NEEDS = ("ROLES",)  # Features that the node must support.
NON_DRAFTER_ROLES = tuple(role for role in Role if role is not Role.DRAFTER)
UNKNOWN_ROLE = 0xC001
"""An odd private role, which a node that does not know it ignores (clause R-1)."""


def _limited(t: LiveHarness, *names: str) -> Identity:
    """Return an identity whose certificate allows only the named roles."""
    return t.site.dial.authority.limited(*names)


async def _expect_refused(peer: Peer) -> None:
    """Check that the peer's HELLO gets ERROR instead of READY, so that no channel ever opens (clause C-4)."""
    if peer.dialer:
        await peer.meet()  # Receive the node's HELLO.
        await peer.say_hello()
        await peer.say_ready()
    else:
        await peer.say_hello()
    await peer.refused(0, "RC-2", ErrorCode.ROLE_UNSUPPORTED)


@every_role(
    "role-beyond-certificate",
    "A drafter's certificate is refused with any other role, alone or in addition to drafter",
    "RC-2",
    needs=NEEDS,
    bracket=True,
)
async def uncertified_role(t: LiveHarness) -> None:
    for role in NON_DRAFTER_ROLES:
        for roles in ((role,), (Role.DRAFTER, role)):
            await _expect_refused(await t.connect(*roles, identity=_limited(t, "drafter"), greet=False))


@every_role(
    "dials-a-role-beyond-certificate",
    "A dialer also refuses a drafter's certificate with another role",
    "RC-2",
    needs=(*NEEDS, *NODE_DIALS),
    bracket=True,
)
async def dials_uncertified_role(t: LiveHarness) -> None:
    await _expect_refused(await t.accept(t.usual_role, identity=_limited(t, "drafter"), greet=False))


@link_case("offer-beyond-certificate", "A drafter's certificate cannot offer a target in HELLO", "RC-2", needs=NEEDS)
async def offer(t: LiveHarness) -> None:
    models = (t.own_model().drafter().offer(), t.own_model().offer())
    await _expect_refused(await t.connect(Role.DRAFTER, models=models, identity=_limited(t, "drafter"), greet=False))


@live_case("leader/offers-beyond-certificate", "A drafter's certificate cannot offer a target later", "RC-2",
           needs=(*NEEDS, "LAYERS"), extension="roles", bracket=True)  # fmt: skip
async def offers(t: LiveHarness) -> None:
    peer = await t.connect(Role.DRAFTER, identity=_limited(t, "drafter"), features=(int(Feature.LAYERS),))
    await peer.send(Offers(models=(t.own_model().drafter().offer(),)))
    await peer.alive("RC-2")
    # Deliberately invalid, so exempt from the suite's own checks.
    await peer.send(Offers(models=(t.own_model().offer(),)), wild=True)
    await peer.refused(0, "RC-2", ErrorCode.ROLE_UNSUPPORTED)


@live_case("leader/drafter-poses-as-verifier",
           "A drafter that poses as the only verifier of a model gets no session and no prompt", "RC-2", "ROLE-1",
           needs=NEEDS)  # fmt: skip
async def drafter_poses_as_verifier(t: LiveHarness) -> None:
    model = t.own_model()
    await _expect_refused(
        await t.connect(Role.VERIFIER, models=(model.offer(),), identity=_limited(t, "drafter"), greet=False)
    )
    stream = await open_stream(t, solo_session(t))
    await stream.peer.refused(stream.channel, "L-3", ErrorCode.MODEL_UNAVAILABLE, ErrorCode.VOCABULARY_MISMATCH)
    await mock_verifier(t, model, connect={"identity": _limited(t, "verifier")})
    await run_stream(t, solo_session(t), peer=await t.connect(Role.CLIENT, identity=_limited(t, "client")))


@link_case(
    "roles-of-certificate",
    "A certificate grants the roles it names, or all if it names none; an unknown role needs no grant",
    "RC-1",
    "RC-2",
    needs=NEEDS,
)
async def granted_roles(t: LiveHarness) -> None:
    draft = t.own_model().drafter().offer()
    drafter = await t.connect(Role.DRAFTER, models=(draft,), identity=_limited(t, "drafter"), roles=(3, UNKNOWN_ROLE))
    await drafter.alive("RC-2")
    both = await t.connect(Role.LEADER, Role.DRAFTER, identity=_limited(t, "drafter", "painter", "leader"))
    await both.alive("RC-1")
    await (await t.connect(Role.CLIENT, Role.LEADER, Role.DRAFTER, Role.VERIFIER)).alive("RC-1")


@link_case("unknown-role-of-certificate", "A certificate with only an unknown role grants none", "RC-1", needs=NEEDS)
async def unknown(t: LiveHarness) -> None:
    for name in ("painter", "LEADER"):
        await _expect_refused(await t.connect(Role.LEADER, identity=_limited(t, name), greet=False))

"""Cases for section 4.4: a peer gets no role beyond those in its certificate."""

from __future__ import annotations

from conformance.live import hands
from conformance.live.cases_dialer import PEERS
from conformance.live.cases_leader import leader_case
from conformance.live.cases_leader import solo as solo_session
from conformance.live.cases_leader import whole as run_stream
from conformance.live.every_role import every_role, link_case
from conformance.live.peer import Peer
from conformance.live.streams import open_stream
from conformance.live.testee import LiveTestee
from conformance.reach.pki import Identity
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Offers

NEEDS = ("ROLES",)
OTHERS = tuple(role for role in Role if role is not Role.DRAFTER)
UNKNOWN = 0xC001
"""An odd private role, which a node that does not know it ignores (clause R-1)."""


def _limited(t: LiveTestee, *names: str) -> Identity:
    return t.site.dial.authority.limited(*names)


async def _refused(peer: Peer) -> None:
    """Check that the peer's HELLO gets ERROR instead of READY, so that no channel ever opens (clause C-4)."""
    if peer.dialer:
        await peer.meet()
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
async def beyond(t: LiveTestee) -> None:
    for role in OTHERS:
        for roles in ((role,), (Role.DRAFTER, role)):
            await _refused(await t.connect(*roles, identity=_limited(t, "drafter"), greet=False))


@every_role(
    "dials-a-role-beyond-certificate",
    "A dialer also refuses a drafter's certificate with another role",
    "RC-2",
    needs=(*NEEDS, *PEERS),
    bracket=True,
)
async def dials_beyond(t: LiveTestee) -> None:
    await _refused(await t.accept(t.usual_role, identity=_limited(t, "drafter"), greet=False))


@link_case("offer-beyond-certificate", "A drafter's certificate cannot offer a target in HELLO", "RC-2", needs=NEEDS)
async def offer(t: LiveTestee) -> None:
    models = (t.own_model().drafter().offer(), t.own_model().offer())
    await _refused(await t.connect(Role.DRAFTER, models=models, identity=_limited(t, "drafter"), greet=False))


@leader_case(
    "offers-beyond-certificate",
    "A drafter's certificate cannot offer a target later",
    "RC-2",
    needs=(*NEEDS, "LAYERS"),
    extension="roles",
    bracket=True,
)
async def offers(t: LiveTestee) -> None:
    peer = await t.connect(Role.DRAFTER, identity=_limited(t, "drafter"), features=(int(Feature.LAYERS),))
    await peer.send(Offers(models=(t.own_model().drafter().offer(),)))
    await peer.alive("RC-2")
    await peer.send(Offers(models=(t.own_model().offer(),)), wild=True)
    await peer.refused(0, "RC-2", ErrorCode.ROLE_UNSUPPORTED)


@leader_case(
    "drafter-poses-as-verifier",
    "A drafter that poses as the only verifier of a model gets no session and no prompt",
    "RC-2",
    "ROLE-1",
    needs=NEEDS,
)
async def poses(t: LiveTestee) -> None:
    model = t.own_model()
    await _refused(
        await t.connect(Role.VERIFIER, models=(model.offer(),), identity=_limited(t, "drafter"), greet=False)
    )
    stream = await open_stream(t, solo_session(t))
    await stream.peer.refused(stream.channel, "L-3", ErrorCode.MODEL_UNAVAILABLE, ErrorCode.VOCABULARY_MISMATCH)
    await hands.verifier(t, model, connect={"identity": _limited(t, "verifier")})
    await run_stream(t, solo_session(t), peer=await t.connect(Role.CLIENT, identity=_limited(t, "client")))


@link_case(
    "roles-of-certificate",
    "A certificate grants the roles it names, or all if it names none; an unknown role needs no grant",
    "RC-1",
    "RC-2",
    needs=NEEDS,
)
async def given(t: LiveTestee) -> None:
    draft = t.own_model().drafter().offer()
    drafter = await t.connect(Role.DRAFTER, models=(draft,), identity=_limited(t, "drafter"), roles=(3, UNKNOWN))
    await drafter.alive("RC-2")
    both = await t.connect(Role.LEADER, Role.DRAFTER, identity=_limited(t, "drafter", "painter", "leader"))
    await both.alive("RC-1")
    await (await t.connect(Role.CLIENT, Role.LEADER, Role.DRAFTER, Role.VERIFIER)).alive("RC-1")


@link_case("unknown-role-of-certificate", "A certificate with only an unknown role grants none", "RC-1", needs=NEEDS)
async def unknown(t: LiveTestee) -> None:
    for name in ("painter", "LEADER"):
        await _refused(await t.connect(Role.LEADER, identity=_limited(t, name), greet=False))

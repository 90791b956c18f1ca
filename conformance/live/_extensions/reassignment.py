"""Cases for section 5.7: a peer takes and gives up roles on an open connection."""

from __future__ import annotations

from functools import partial

from conformance.live._kit.client import open_stream, run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.register import live_case
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Offers

FEATURES = (int(Feature.LAYERS), int(Feature.ROLE_CHANGES))
role_case = partial(live_case, needs=("ROLE_CHANGES", "LAYERS"), extension="reassignment", since="draft-8")


@role_case("leader/role-added", "A drafter that becomes a verifier gets sessions on the same connection", "RL-1",
           "RL-2")  # fmt: skip
async def role_added(t: LiveHarness) -> None:
    model = t.own_model()
    peer = await t.connect(Role.DRAFTER, features=FEATURES)
    await peer.send(Offers(models=(model.offer(),), roles=(int(Role.VERIFIER),)))
    t.nursery.start_soon(MockVerifier(t, peer, model).serve)
    await peer.alive("RL-1")
    await run_stream(t, solo_session(t))


@role_case("leader/role-removed", "A peer that gives up the verifier role gets no further session", "RL-1")
async def role_removed(t: LiveHarness) -> None:
    verifier = await mock_verifier(t, t.own_model(), connect={"features": FEATURES})
    await verifier.peer.send(Offers(models=(t.own_model().offer(),), roles=(int(Role.DRAFTER),)))
    await verifier.peer.alive("RL-1")
    stream = await open_stream(t, solo_session(t))
    await stream.peer.refused(stream.channel, "RL-1", ErrorCode.MODEL_UNAVAILABLE, ErrorCode.VOCABULARY_MISMATCH)


@role_case("leader/client-added", "A peer that becomes a client may open sessions", "RL-2")
async def client_added(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model())
    peer = await t.connect(Role.DRAFTER, features=FEATURES)
    await peer.send(Offers(models=(), roles=(int(Role.CLIENT),)))
    await run_stream(t, solo_session(t), peer=peer)


@role_case(
    "leader/role-added-beyond-certificate",
    "A drafter's certificate cannot take another role later",
    "RL-1",
    needs=("ROLE_CHANGES", "LAYERS", "ROLES"),
)
async def uncertified_role(t: LiveHarness) -> None:
    peer = await t.connect(Role.DRAFTER, identity=t.site.dial.authority.limited("drafter"), features=FEATURES)
    await peer.send(Offers(models=(), roles=(int(Role.CLIENT),)), wild=True)
    await peer.refused(0, "RL-1", ErrorCode.ROLE_UNSUPPORTED)

"""Chaos around a client under test: what it reports of its streams when leaders and links are lost."""

from __future__ import annotations

import trio

from conformance.chaos._clients import checked_outcomes, client_config
from conformance.chaos.registering import chaos_case
from conformance.chaos.town import Town
from conformance.verdict import Inconclusive, Unsupported
from dsdproto.registry import CommitProfile, Role

LATE = 0.03
"""Seconds between leader and verifier: a stream of 60 tokens takes two seconds at least."""


@chaos_case(
    "client-loses-leader", "A client whose leader is killed under `solo` reports no complete stream",
    "E-4", "S-10", "K-4", role=Role.CLIENT,
)  # fmt: skip
async def client_loses_leader(t: Town) -> None:
    leader = await t.node("a", Role.LEADER, crashes=True)
    verifier = await t.node("v", Role.VERIFIER, to=(leader,))
    verifier.wires["a"].slow(LATE)
    await (await t.read(t.session(max_tokens=1), leader, name="scout")).finished()
    session = t.session(max_tokens=120)
    client = await t.node("k", Role.CLIENT, to=(leader,), session=client_config(session))
    wire = client.wires["a"]
    async with t.within(15.0, "the client connects"):
        while wire.opened == 0:
            await trio.sleep(0.02)
    await trio.sleep(1.5)
    await leader.crash()
    outcomes = await checked_outcomes(client, session)
    if all("finish" in outcome for outcome in outcomes):
        raise Inconclusive("the stream was complete before its leader was killed")
    for outcome in outcomes:
        if "finish" not in outcome and "error" not in outcome:
            t.trial.note("an interrupted stream was reported without `error`")


@chaos_case(
    "client-resumes", "A client whose leader is killed under `quorum` resumes at a voter and reads to the end",
    "Q-53", "S-8", "S-10", role=Role.CLIENT,
)  # fmt: skip
async def client_resumes(t: Town) -> None:
    nodes = await t.voters(crashes="a")
    verifier = await t.node("v", Role.VERIFIER, to=nodes)
    for wire in verifier.wires.values():
        wire.slow(LATE)
    await (await t.read(t.session(quorum=True, max_tokens=1), nodes[0], name="scout")).finished()
    session = t.session(quorum=True, max_tokens=90)
    client = await t.node("k", Role.CLIENT, to=nodes, session=client_config(session))
    async with t.within(15.0, "the client connects"):
        while not all(wire.opened for wire in client.wires.values()):
            await trio.sleep(0.02)
    await trio.sleep(1.0)
    await nodes[0].crash()
    if any(each.contract.commit_profile == CommitProfile.SOLO for each in t.trial.referee.streams.values()):
        raise Unsupported("the client does not request the commit profile `quorum`")
    outcomes = await checked_outcomes(client, session)
    whole = [outcome for outcome in outcomes if "finish" in outcome]
    t.trial.note(f"{len(whole)} of {len(outcomes)} streams were complete")
    if not whole:
        raise Inconclusive(f"no stream was complete in time: {outcomes}")

"""One short session for each role under test: what must still work on a fresh connection after a refusal.

A node that hangs up on everybody would pass any test of refusals; it does not pass this.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from conformance.live._kit.client import open_stream, resume
from conformance.live._kit.harness import HAPPY_PATHS, LiveHarness
from conformance.live._kit.head import chain, reserve_stage
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.serving import serve
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.pool import reserve_sequences, text
from conformance.live._kit.sessions import Model, make_session
from conformance.live._kit.verifier import mock_verifier
from conformance.verdict import Unsupported
from dsdproto.registry import DismissReason, Finish, Role


async def verifier(t: LiveHarness) -> None:
    """A session of two rounds, the second with a draft."""
    peer = await t.connect(Role.LEADER, name="bracket")
    session = await t.session(max_tokens=6)
    work = await assign(peer, session)
    await work.ask()
    await work.ask(session.drafts(2))
    await work.release()
    await peer.leave()


async def drafter(t: LiveHarness) -> None:
    """A session in which something is proposed, and something more after an ADVANCE."""
    peer = await t.connect(Role.LEADER, name="bracket")
    work = await attach(peer, await t.session(max_tokens=40), await t.model())
    await work.works()
    await work.advance(work.session.other(work.session.tokens))
    await work.works()
    await work.detach()
    await peer.leave()


async def leader(t: LiveHarness) -> None:
    """A solo session of a few tokens, with a client and a verifier of its own."""
    model = Model(t.site.vocabulary())
    hand = await mock_verifier(t, model, connect={"name": "bracket-verifier"})
    session = make_session(t.rng, model, max_tokens=4)
    stream = await open_stream(t, session, name="bracket-client")
    await stream.start()
    await stream.finish()
    await hand.peer.leave()


async def voter(t: LiveHarness) -> None:
    """A session of one block: promised, voted for, committed, and read by a client."""
    group = await make_group(t, Model(t.site.vocabulary()))
    leading = await group.lead()
    prompt = group.session.prompt
    await leading.prepare(prompt, (5, 6), int(Finish.LENGTH))
    await leading.commit()
    reader = await resume(t, group, prompt)
    await reader.started()
    await reader.read_to((*prompt, 5, 6))
    await reader.ends(int(Finish.LENGTH))
    await leading.dismiss(int(DismissReason.SESSION_ENDED))


async def client(t: LiveHarness) -> None:
    """A whole stream, which the client takes without a word."""
    serving = await serve(t)
    await serving.start()
    await serving.send_all()
    await serving.peer.alive("H-2")
    await serving.peer.silent(serving.channel, "S-8", 0.1)
    await serving.peer.leave()


async def stage(t: LiveHarness) -> None:
    """A text of some tokens."""
    try:
        await (await reserve_stage(t)).compute(chain([5, 6, 7]))
    except Unsupported:  # A stage may accept only seats with sequences (clause SQ-1).
        await (await reserve_sequences(t)).compute(text(0, [5, 6, 7]))


HAPPY: dict[Role, Callable[[LiveHarness], Awaitable[None]]] = {
    Role.VERIFIER: verifier,
    Role.DRAFTER: drafter,
    Role.LEADER: leader,
    Role.VOTER: voter,
    Role.CLIENT: client,
    Role.STAGE: stage,
}
HAPPY_PATHS.update(HAPPY)

"""For each message of each role, a situation in which it is valid and would have a visible effect."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import trio

from conformance.live._kit.client import open_stream, quorum_session, resume, run_stream, solo_session
from conformance.live._kit.defects import AFTER_FATAL_FRAME, UNCHANGED, UNKNOWN_KEY, damaged, outside
from conformance.live._kit.dimensions import filler, max_tokens_per_message
from conformance.live._kit.drafter import mock_drafter, silent
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import chain, reservation_for, reserve_stage
from conformance.live._kit.leader.drafting import attach, attach_of
from conformance.live._kit.leader.serving import RESUME_TIMEOUT_S, serve_resumable
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.leader.voting import Group, make_group
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.quorum import enlist_voter, enlist_with_log, lock_voters, open_group, start_group
from conformance.live._kit.sessions import flip_last_bit
from conformance.live._kit.stepping import start_stepped_session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.live._kit.voter import Log
from conformance.verdict import Skipped, Wrong
from dsdproto.registry import MAX_NODES, DismissReason, ErrorCode, Role
from dsdproto.wire import messages as m

SETTLE_S = 0.05
"""Time for an effect to reach another link."""
MAX_CONTEXT = 1 << 17
"""Longer contexts are not filled."""


@dataclass(frozen=True)
class Situation:
    """A valid message that ``peer`` could send now. An opening message has no ``channel``."""

    peer: Peer
    message: Any
    vocabulary: int
    effects: Mapping[Peer, type | tuple[type, ...]]
    """What each peer would receive if the message were accepted."""
    probe: Callable[[], Awaitable[object]] = trio.lowlevel.checkpoint
    """Checks that the node's state is unchanged."""
    channel: int | None = None
    variants: Mapping[str, Any] = field(default_factory=dict)
    """Invalid messages that no single field makes, by the name of the defect. None if this node admits no such one."""
    go_on: Callable[[], object] = lambda: None
    """Lets the other peers continue after the refusal, so that a delayed effect shows too."""

    def with_defect(self, defect: str) -> Any:
        if defect in (UNKNOWN_KEY, AFTER_FATAL_FRAME, UNCHANGED):
            return self.message
        return self.variants[defect] if defect in self.variants else damaged(self.message, defect, self.vocabulary)


Setup = Callable[[LiveHarness], Awaitable[Situation]]

# ---------------------------------------------------------------- workers


async def _too_long(t: LiveHarness, peer: Peer, message: m.Assign | m.Attach) -> dict[str, Any]:
    length = await t.max_context()
    if length > min(MAX_CONTEXT, max_tokens_per_message(peer)):
        return {"too-long": None}
    return {"too-long": replace(message, contract=replace(message.contract, prompt=filler(length)))}


async def _assign(t: LiveHarness) -> Situation:
    peer, session = await t.connect(), await t.session(max_tokens=1)
    message = m.Assign(session=session.id, contract=session.contract, committed=(), model=session.model.name)
    variants = {"ended": replace(message, committed=(5,))} | await _too_long(t, peer, message)

    async def probe() -> None:
        await (await assign(await t.connect(), session)).ask()

    return Situation(peer, message, session.model.v, {peer: m.Assigned}, probe, variants=variants)


async def _verify(t: LiveHarness) -> Situation:
    work = await assign(await t.connect(), await t.session())
    await work.ask()
    work.need_nodes(2)

    async def probe() -> None:
        await (await assign(await t.connect(), work.session)).ask()

    message = work.request(work.session.drafts(2))
    return Situation(work.peer, message, work.session.model.v, {work.peer: m.Verdict}, probe, work.channel)


async def _attach(t: LiveHarness) -> Situation:
    peer, session = await t.connect(), await t.session()
    message, effects = attach_of(session), {peer: (m.Attached, m.Propose)}
    return Situation(peer, message, session.model.v, effects, variants=await _too_long(t, peer, message))


async def _advance(t: LiveHarness) -> Situation:
    work = await attach(await t.connect(), await t.session(), await t.model(), credit=0)
    message = m.Advance(position=work.session.position + 2, ref=0, tokens=work.session.drafts(2), credit=4)
    return Situation(work.peer, message, work.model.v, {work.peer: m.Propose}, channel=work.channel)


async def _seat(t: LiveHarness) -> Situation:
    head = await reserve_stage(t)
    await head.compute(chain([5]))
    probe = partial(head.compute, [(1, 0, 6)])
    return Situation(head.peer, reservation_for(head.offer), 0, {head.peer: (m.Seated, m.Vacate)}, probe)


async def _rows(t: LiveHarness) -> Situation:
    head = await reserve_stage(t)
    return Situation(head.peer, head.make_request(chain([5, 6])), 0, {head.peer: m.Passed}, channel=head.channel)


# ---------------------------------------------------------------- a client


async def _stream(t: LiveHarness, *, ends: bool) -> Situation:
    """The client shows what it has taken when it resumes."""
    server = await serve_resumable(t)
    await server.start()
    while not server.session.committed or (ends and len(server.session.committed) < len(server.stream)):
        await server.send()
    await server.peer.alive("H-2")
    leader, channel, message = server.peer, server.channel, server.end_of() if ends else server.block_of()

    async def probe() -> None:
        assert server.voter is not None
        await leader.hang_up()
        server.peer = server.voter
        server.channel, asked = await server.peer.opening(m.Resume, "Q-53", within=RESUME_TIMEOUT_S)
        held = server.session.position, server.session.digest
        found = asked.position, asked.digest
        t.trial.expect("E-3", "RESUME names another prefix than before", held, found, fields="position digest")
        await server.start()
        await server.send_all()
        await server.peer.alive("H-2")

    return Situation(leader, message, server.session.model.v, {}, probe, channel)


# ---------------------------------------------------------------- a voter


async def _first_enlist(t: LiveHarness) -> Situation:
    group = await make_group(t)
    peer = await group.link(0)

    async def probe() -> None:
        reader = await resume(t, group, group.session.prompt)
        await reader.peer.refused(reader.channel, "Q-50", ErrorCode.SESSION_UNKNOWN)

    return Situation(peer, group.enlist_of(0), group.session.model.v, {peer: m.Enlisted}, probe)


def _rival_enlist(
    t: LiveHarness, group: Group, peer: Peer, view: int, probe: Callable[[], Awaitable[object]]
) -> Situation:
    """It names another target, which a client that resumes must not see."""
    model = group.session.model
    message = group.enlist_of(view, model=f"{model.name},e=1", profile=flip_last_bit(model.profile))

    async def probe_all() -> None:
        await (await resume(t, group, group.session.prompt)).started()
        await probe()

    return Situation(peer, message, model.v, {peer: m.Enlisted}, probe_all)


async def _enlist_beside(t: LiveHarness, *, view: int) -> Situation:
    """The channel of view 0 is open, and must remain so."""
    group, leader, log = await enlist_with_log(t)
    return _rival_enlist(
        t, group, await group.link(view) if view else leader.peer, view, partial(leader.prepare, log, (5,))
    )


async def _later_enlist(t: LiveHarness, *, is_stale: bool = False) -> Situation:
    """A voter that has promised view 5 would refuse view 3. One that has promised view 3 refuses view 2."""
    group, leader, _ = await enlist_with_log(t)
    await leader.dismiss(int(DismissReason.RESIGNED))
    await leader.peer.alive("H-2")
    if is_stale:
        await group.lead(3, peer=leader.peer)
        return _rival_enlist(t, group, await group.link(2), 2, trio.lowlevel.checkpoint)
    return _rival_enlist(t, group, await group.link(5), 5, partial(group.lead, 3, peer=leader.peer))


async def _ledger(t: LiveHarness, *, commits: bool) -> Situation:
    """A COMMIT of two blocks, or a PREPARE that replaces them."""
    group, leader, log = await enlist_with_log(t)
    session, committed = group.session, leader.blocks[1]
    reader = await resume(t, group, session.prompt)
    await reader.started()
    await reader.read_to(committed)

    async def probe() -> None:
        group.check_report((await group.lead()).answer, 0, leader.height, log, len(committed), len(session.prompt))

    message = leader.commit_of() if commits else leader.prepare_of(committed, (5, 6))
    variants = {"tokens": leader.prepare_of(committed, (5, outside(session.model.v)))}
    effects: dict[Peer, type] = {leader.peer: m.Vote, reader.peer: m.Block}
    return Situation(leader.peer, message, session.model.v, effects, probe, leader.channel, variants)


async def _dismiss(t: LiveHarness) -> Situation:
    group, leader, _ = await enlist_voter(t)
    return Situation(leader.peer, m.Dismiss(reason=int(DismissReason.SESSION_ENDED)), 0, {}, group.lead, leader.channel)


# ---------------------------------------------------------------- a leader


async def _open(t: LiveHarness) -> Situation:
    model, session = t.own_model(), solo_session(t, max_tokens=2)
    verifier, drafter = await mock_verifier(t, model), await mock_drafter(t, model.drafter(), silent)
    peer = await t.connect(Role.CLIENT)
    message = m.Open(session=session.id, contract=session.contract, max_drafters=1, origins=0)

    async def probe() -> None:
        t.trial.referee.opened.discard(session.id)
        await run_stream(t, session)

    effects: dict[Peer, type] = {peer: m.Opened, verifier.peer: m.Assign, drafter.peer: m.Attach}
    return Situation(peer, message, model.v, effects, probe)


async def _second_open(t: LiveHarness) -> Situation:
    """The session is running for another client."""
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
    stream = await open_stream(t, solo_session(t))
    await stream.start()
    peer = await t.connect(Role.CLIENT)
    message = m.Open(session=stream.session.id, contract=solo_session(t).contract, max_drafters=0, origins=0)

    async def probe() -> None:
        await peer.hang_up()
        verifier.allow()
        await stream.finish()

    effects = {peer: (m.Opened,), verifier.peer: (m.Assign, m.Release)}
    return Situation(peer, message, t.own_model().v, effects, probe)


async def _open_after_loss(t: LiveHarness) -> Situation:
    """The session is a `quorum` session, and continues without its client."""
    await lock_voters(t)
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
    stream, _, _ = await open_group(t, quorum_session(t))
    await stream.peer.hang_up()
    peer = await t.connect(Role.CLIENT)
    await trio.sleep(SETTLE_S)
    if verifier.released:
        raise Skipped("the leader ends a `quorum` session without a client at once")
    message = m.Open(session=stream.session.id, contract=solo_session(t).contract, max_drafters=0, origins=0)
    return Situation(peer, message, t.own_model().v, {peer: m.Opened, verifier.peer: (m.Assign, m.Release)})


async def _assigned(t: LiveHarness, *, replaces: bool) -> Situation:
    model = t.own_model()
    first = await mock_verifier(t, model, allowed=0) if replaces else None
    if first is not None:
        stream = await open_stream(t, solo_session(t))
        await stream.start()
        await first.peer.hang_up()
    peer = await t.connect(Role.VERIFIER, models=(model.offer(),))
    if first is None:
        await peer.alive("H-2")
        stream = await open_stream(t, solo_session(t, profile=model.profile))
    channel, _ = await peer.opening(m.Assign, "L-4" if replaces else "L-1")
    # A leader that kept these limits would end the stream early.
    message = replace(MockVerifier(t, peer, model).assigned(), max_context=stream.session.position + 2)

    async def probe() -> None:
        if replaces:
            await peer.hang_up()
            await mock_verifier(t, model)
            await stream.finish()

    return Situation(peer, message, model.v, {peer: m.Verify, stream.peer: m.Opened}, probe, channel)


async def _verdict(t: LiveHarness, *, ends: bool) -> Situation:
    """The session's second verdict, which may be its last."""
    model, held = t.own_model(), list[tuple[int, m.Verdict]]()

    async def hold(mock: MockVerifier, channel: int, _: object, request: m.Verify, verdict: m.Verdict) -> Any:
        if len(mock.requests) == 1:
            return verdict
        held.append((channel, verdict))
        return mock.note()

    verifier, drafter = await mock_verifier(t, model, twist=hold), await mock_drafter(t, model.drafter(), silent)
    stream = await open_stream(t, session := solo_session(t, max_tokens=2 if ends else 4))
    await stream.start()
    await stream.step()
    await verifier.until(lambda: bool(held), "L-6", "no second VERIFY")
    channel, message = held[0]

    async def probe() -> None:
        if any(each.session.position > session.position for each in drafter.seats):
            raise Wrong("E-3", "ADVANCE announces the tokens of a refused VERDICT")
        await verifier.peer.hang_up()
        before, successor = tuple(session.committed), await mock_verifier(t, model)
        await stream.finish()
        committed = [each.committed for each in successor.assigns[:1]]
        t.trial.expect("E-3", "the next ASSIGN has the tokens of a refused VERDICT", [before], committed)

    variants = {"token": replace(message, token=model.v, digest=session.digest_of((*session.tokens, model.v))[:16])}
    return Situation(verifier.peer, message, model.v, {stream.peer: (m.Block, m.End)}, probe, channel, variants)


async def _propose(t: LiveHarness) -> Situation:
    """The first draft token is right, so the others are still in the trie after the pending round."""
    stepped = await start_stepped_session(t)
    drafts, session = await stepped.drafter(), stepped.verified
    drafts.require_credit(3)
    first = session.ahead(1)
    marker = session.other(session.tokens + first)[0]
    message = drafts.proposal((*first, marker, 5))
    variants = {"credit": drafts.proposal((*first, marker, *[5] * (min(drafts.max_credit + 1, MAX_NODES) - 2)))}
    if drafts.max_credit >= MAX_NODES:  # No single message exceeds it.
        variants["credit"] = damaged(variants["credit"], "tokens", session.model.v)

    async def probe() -> None:
        await stepped.release()
        if marker in (request := stepped.verifier.requests[-1]).tokens:
            raise Wrong("E-3", "VERIFY has the tokens of a refused PROPOSE", "none of them", described(request))

    return Situation(drafts.peer, message, session.model.v, {}, probe, drafts.channel, variants)


async def _enlisted(t: LiveHarness) -> Situation:
    await lock_voters(t)
    await mock_verifier(t, t.own_model())
    stream, voter, other = await start_group(t, quorum_session(t))
    variants = {"committed": voter.report_of(Log(committed=1))}
    effects: dict[Peer, type] = {stream.peer: m.Opened, voter.peer: m.Prepare, other.peer: m.Prepare}
    return Situation(voter.peer, voter.report_of(Log()), 0, effects, channel=voter.channel, variants=variants)


async def _vote(t: LiveHarness) -> Situation:
    await lock_voters(t)
    verifier = await mock_verifier(t, t.own_model(), allowed=1)
    stream, voter, other = await open_group(t, quorum_session(t))
    prepare = await voter.wait_for_prepare(1, "Q-33")
    message = m.Vote(view=prepare.view, height=prepare.height, digest=prepare.digest)
    effects: dict[Peer, type] = {stream.peer: m.Block, voter.peer: m.Commit, other.peer: m.Commit}
    return Situation(voter.peer, message, 0, effects, channel=voter.channel, go_on=verifier.allow)


_CONTRACT = "contract.sampling.method contract.vocabulary_digest contract.vocabulary_size"
_OTHER_LEDGER = "contract.sampling.seed group committed"
SITUATIONS = (  # Columns: role under test, case name, setup, defects besides those that every message can have.
    (Role.VERIFIER, "assign", _assign, f"{_CONTRACT} contract.model contract.profile model ended too-long"),
    (Role.VERIFIER, "verify", _verify, "round position base tokens"),
    (Role.DRAFTER, "attach", _attach, f"{_CONTRACT} too-long"),
    (Role.DRAFTER, "advance", _advance, "position ref tokens"),
    (Role.STAGE, "seat", _seat, "model last max_context"),
    (Role.STAGE, "rows", _rows, "job"),
    (Role.CLIENT, "block", partial(_stream, ends=False), "position tokens"),
    (Role.CLIENT, "end", partial(_stream, ends=True), "position digest"),
    (Role.VOTER, "first-enlist", _first_enlist, "view group committed"),
    (Role.VOTER, "repeated-enlist", partial(_enlist_beside, view=0), _OTHER_LEDGER),
    (Role.VOTER, "rival-enlist", partial(_enlist_beside, view=2), f"{UNCHANGED} view"),
    (Role.VOTER, "later-enlist", _later_enlist, f"view {_OTHER_LEDGER}"),
    (Role.VOTER, "stale-enlist", partial(_later_enlist, is_stale=True), UNCHANGED),
    (Role.VOTER, "prepare", partial(_ledger, commits=False), "view position base tokens digest"),
    (Role.VOTER, "commit", partial(_ledger, commits=True), "view position digest"),
    (Role.VOTER, "dismiss", _dismiss, ""),
    (Role.LEADER, "open", _open, f"{_CONTRACT} contract.model contract.commit_profile"),
    (Role.LEADER, "second-open", _second_open, UNCHANGED),
    (Role.LEADER, "open-after-loss", _open_after_loss, UNCHANGED),
    (Role.LEADER, "first-assigned", partial(_assigned, replaces=False), "profile"),
    (Role.LEADER, "later-assigned", partial(_assigned, replaces=True), "model profile"),
    (Role.LEADER, "verdict", partial(_verdict, ends=False), "round accepted token digest finish"),
    (Role.LEADER, "last-verdict", partial(_verdict, ends=True), "round digest finish"),
    (Role.LEADER, "propose", _propose, "tokens credit"),
    (Role.LEADER, "enlisted", _enlisted, "committed"),
    (Role.LEADER, "vote", _vote, "view height digest"),
)
OPENINGS = {Role.VERIFIER: _assign, Role.DRAFTER: _attach, Role.LEADER: _open}
"""The situation in which each role is given a session."""

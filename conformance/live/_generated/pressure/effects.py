"""A refused message has no effect (clause E-3).

A situation prepares a valid message that would have a visible effect. The case sends it with one defect after another,
each time in a new situation. It then looks at what all the node's peers have received, and probes the node's state.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import trio

from conformance._formatting import name_of
from conformance.live._kit.client import open_stream, quorum_session, resume, run_stream, solo_session
from conformance.live._kit.defects import AFTER_FATAL_FRAME, UNCHANGED, UNKNOWN_KEY, damaged, encode_with, outside
from conformance.live._kit.dimensions import WITH_VOTERS, filler, max_tokens_per_message, register
from conformance.live._kit.drafter import mock_drafter, silent
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import chain, reservation_for, reserve_stage
from conformance.live._kit.leader.drafting import attach, attach_of
from conformance.live._kit.leader.serving import RESUME_TIMEOUT_S, serve_resumable
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.leader.voting import Group, make_group
from conformance.live._kit.links import BURST_FRAMES, refused_hello
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.quorum import enlist_voter, enlist_with_log, error_of, lock_voters, open_group, start_group
from conformance.live._kit.sessions import flip_last_bit
from conformance.live._kit.stepping import start_stepped_session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.live._kit.voter import Log
from conformance.verdict import Failed, Skipped, Wrong
from dsdproto.registry import MAX_NODES, DismissReason, ErrorCode, Role
from dsdproto.wire import messages as m
from dsdproto.wire.codec import encode_message

SETTLE_S = 0.05
"""Time for an effect to reach another link."""
MAX_CONTEXT = 1 << 17
"""Longer contexts are not filled."""
MAX_SESSIONS = 280
"""More than the nodes that we know can hold."""
MAX_CONCURRENT = 7
"""Few enough to leave room for other cases."""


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
        t.trial.expect("E-3", "RESUME names another prefix than before", held, (asked.position, asked.digest))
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


def _rival_enlist(group: Group, peer: Peer, view: int, probe: Callable[[], Awaitable[object]]) -> Situation:
    """It names another target, which a client that resumes must not see."""
    model = group.session.model
    message = group.enlist_of(view, model=f"{model.name},e=1", profile=flip_last_bit(model.profile))

    async def probe_all() -> None:
        await (await resume(group.t, group, group.session.prompt)).started()
        await probe()

    return Situation(peer, message, model.v, {peer: m.Enlisted}, probe_all)


async def _enlist_beside(t: LiveHarness, *, view: int) -> Situation:
    """The channel of view 0 is open, and must remain so."""
    group, leader, log = await enlist_with_log(t)
    return _rival_enlist(
        group, await group.link(view) if view else leader.peer, view, partial(leader.prepare, log, (5,))
    )


async def _later_enlist(t: LiveHarness, *, is_stale: bool = False) -> Situation:
    """A voter that has promised view 5 would refuse view 3. One that has promised view 3 refuses view 2."""
    group, leader, _ = await enlist_with_log(t)
    await leader.dismiss(int(DismissReason.RESIGNED))
    await leader.peer.alive("H-2")
    if is_stale:
        await group.lead(3, peer=leader.peer)
        return _rival_enlist(group, await group.link(2), 2, trio.lowlevel.checkpoint)
    return _rival_enlist(group, await group.link(5), 5, partial(group.lead, 3, peer=leader.peer))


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


# ---------------------------------------------------------------- the checks


async def _send(situation: Situation, defect: str) -> int:
    """Send the message with a defect, and return the channel on which the node must refuse it."""
    peer = situation.peer
    channel = situation.channel or peer.channel()
    peer.judge.wild.add(channel)
    await peer.raw(encode_with(defect, situation.with_defect(defect), channel), f"defect: {defect}")
    return 0 if defect == AFTER_FATAL_FRAME else channel


async def _wait_for_error(peer: Peer, channel: int) -> None:
    """Other cases check the code."""
    peer.trial.referee.mocks.expect_error(peer.history, channel)
    with trio.move_on_after(peer.trial.seconds()):
        # A mock may be reading the channel too.
        while not any(type(each.message) is m.Error and each.frame.channel in (0, channel) for each in peer.arrivals):
            peer.check()
            await trio.sleep(SETTLE_S / 10)
        return
    raise Failed("E-1", "an invalid message is not refused", "ERROR", "nothing", timed=True)


async def no_effect(t: LiveHarness, *, setup: Setup, defects: Sequence[str]) -> None:
    for defect in defects:
        t.forget_own_model()
        earlier = len(t.peers)
        situation = await setup(t)
        if situation.with_defect(defect) is None:
            continue
        seen = {peer: len(peer.arrivals) for peer in situation.effects}
        subject = f"{name_of(type(situation.message))} ({defect})"
        try:
            channel = await _send(situation, defect)
            if not isinstance(situation.message, m.End):  # A client refuses END silently (clause S-10).
                await _wait_for_error(situation.peer, channel)
            situation.go_on()
            await trio.sleep(SETTLE_S)
            for peer, kinds in situation.effects.items():
                for arrival in peer.arrivals[seen[peer] :]:
                    if isinstance(arrival.message, kinds):
                        said = f"a refused {subject} has an effect on {peer.name}"
                        raise Wrong("E-3", said, "none", described(arrival.message))
            await situation.probe()
        except Failed:
            t.trial.note(f"the invalid message was {subject}")
            raise
        for peer in t.peers[earlier:]:
            await peer.hang_up()
        await trio.sleep(SETTLE_S)


async def no_capacity(t: LiveHarness, *, setup: Setup, defects: Sequence[str]) -> None:
    """Have more opening messages refused than a node has room for, on enough links to keep within clause C-11."""
    situation = await setup(t)
    for defect in defects:
        message = situation.with_defect(defect)
        for _ in range(MAX_SESSIONS // BURST_FRAMES if message else 0):
            peer = await t.connect()
            for _ in range(BURST_FRAMES):
                peer.judge.wild.add(channel := peer.channel())
                frame = encode_with(defect, replace(message, session=t.rng.randbytes(16)), channel)
                await peer.raw(frame, f"defect: {defect}")
                await peer.expect(m.Error, channel, "E-1")
            await peer.hang_up()
        await t.happy_path()


async def capacity_returns(t: LiveHarness, *, setup: Setup, closing: Any) -> None:
    """End more sessions than a node has room for in each possible way, one directly after the other."""
    situation = await setup(t)
    for ending in (closing, error_of(ErrorCode.COMPUTE_FAILED), UNKNOWN_KEY, None):
        per_link = MAX_CONCURRENT if ending is None else BURST_FRAMES // 2
        for _ in range(MAX_SESSIONS // per_link):
            peer, frames = await t.connect(), b""
            for channel in [peer.channel() for _ in range(min(per_link, (await t.hello()).limits.max_channels))]:
                peer.judge.wild.add(channel)
                frames += encode_message(channel, replace(situation.message, session=t.rng.randbytes(16)))
                if ending is not None:
                    is_refused = ending == UNKNOWN_KEY
                    frames += encode_with(ending, closing, channel) if is_refused else encode_message(channel, ending)
            await peer.raw(frames, "sessions that end at once")
            await peer.alive("H-2")
            await peer.hang_up()
        await trio.sleep(SETTLE_S)
        await t.happy_path()


async def busy_capacity_returns(t: LiveHarness) -> None:
    """Like :func:`capacity_returns`, for sessions that end while their verdict is due."""
    session = await t.session()
    for ending in (m.Release(), error_of(ErrorCode.COMPUTE_FAILED)):
        for _ in range(MAX_SESSIONS // BURST_FRAMES):
            peer = await t.connect()
            for _ in range(BURST_FRAMES):
                work = await assign(peer, replace(session, id=t.rng.randbytes(16)))
                peer.judge.wild.add(work.channel)
                frames = encode_message(work.channel, work.request()) + encode_message(work.channel, ending)
                await peer.raw(frames, "a session that ends in its first round")
            await peer.hang_up()
        await t.happy_path()


async def refused_handshake(t: LiveHarness) -> None:
    """A HELLO that is refused does not replace the link of the same node (clause C-14)."""
    peer = await t.connect(Role.DRAFTER)
    same = {"identity": peer.identity, "instance": peer.hello.instance}
    await refused_hello(t, "C-5", ErrorCode.CLUSTER_MISMATCH, cluster=bytes(16), **same)
    await refused_hello(t, "C-7", ErrorCode.VERSION_UNSUPPORTED, version_min=0xFFF0, version_max=0xFFF0, **same)
    await trio.sleep(SETTLE_S)
    await peer.alive("E-3")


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
_ON_ONE_LINK = ("seat", "repeated-enlist")
"""Situations whose probe needs the link, which a fatal frame would close."""

_register = partial(register, "effects", since="draft-11")
for _role, _name, _setup, _fields in SITUATIONS:
    _defects = [*_fields.split(), UNKNOWN_KEY, *([] if _name in _ON_ONE_LINK else [AFTER_FATAL_FRAME])]
    _has_voters = _name in ("enlisted", "vote", "open-after-loss")
    _options = WITH_VOTERS if _has_voters else {"extension": "quorum" * (_role is Role.CLIENT)}
    _title = f"A refused message has no effect ({_name.replace('-', ' ')})"
    _register(_role, _name, _title, "E-3", partial(no_effect, setup=_setup, defects=_defects), **_options)
    if _setup in (_assign, _attach, _open):
        _check = partial(no_capacity, setup=_setup, defects=_fields.split())
        _register(_role, f"{_name}-capacity", "Refused sessions take no capacity", "E-3", _check, timeout=120.0)
for _role, _setup, _closing, _clause in (
    (Role.VERIFIER, _assign, m.Release(), "V-12"),
    (Role.DRAFTER, _attach, m.Detach(reason=0), "D-2"),
    (Role.LEADER, _open, m.Close(), "L-13"),
):
    _check = partial(capacity_returns, setup=_setup, closing=_closing)
    _register(_role, "ended-capacity", "Ended sessions take no capacity", f"{_clause} CH-8", _check, timeout=120.0)
_register(
    Role.VERIFIER, "busy-capacity", "Sessions that end in a round take no capacity", "V-12", busy_capacity_returns
)
for _role in Role:
    _register(_role, "hello", "A refused HELLO has no effect", "E-3 C-14", refused_handshake)

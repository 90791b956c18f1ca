"""Section 16.8: a voter that lost its leader has the leader of its own node take the session over."""

from __future__ import annotations

from typing import Any

import trio

from conformance.live._kit.client import resume
from conformance.live._kit.drafter import mock_drafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.mock import same_contract
from conformance.live._kit.recovery import TAKEOVER_TIMEOUT_S, other_member, prepare_takeover, read_all
from conformance.live._kit.register import VOTING, live_case
from conformance.live._kit.verifier import mock_verifier
from conformance.live._kit.voter import MockVoter
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Finish, Role
from dsdproto.wire.messages import Enlist, Enlisted, Error


@live_case("voter/takeover",
           "The leader dies: the next member starts its view, continues from the log, and the stream is complete",
           "Q-1", "Q-40", "Q-41", "Q-31", "Q-32", "Q-33", "Q-34", "Q-21", "Q-50", "S-17", **VOTING)  # fmt: skip
async def takeover(t: LiveHarness) -> None:
    at = await prepare_takeover(t)
    await mock_verifier(t, at.group.session.model)
    last = await other_member(t, at)
    await at.leading.peer.hang_up()
    await last.until(lambda: bool(last.enlists), "Q-41", "no ENLIST of the next view", TAKEOVER_TIMEOUT_S)
    enlist = last.enlists[0]
    t.trial.expect("Q-41", "the new leader's ENLIST has the wrong election term (view)", 1, enlist.view)
    same_contract(enlist, at.group.session)  # type: ignore[arg-type]
    t.trial.expect("Q-1", "the commit group changed in a takeover", at.group.ids, enlist.group)
    t.trial.expect("Q-45", "ENLIST names a different model", at.group.session.model.name, enlist.model)
    await read_all(t, at)
    first = last.prepares[0]
    if first.height < 4:
        raise Failed("Q-32", "the new leader's block numbers do not continue the latest log", "4 or more", first.height)


async def _drafters(t: LiveHarness, allowed: int) -> None:
    """Three drafters are there when the testee takes the session over."""
    at = await prepare_takeover(t, max_drafters=allowed)
    await mock_verifier(t, at.group.session.model)
    drafters = [await mock_drafter(t, at.group.session.model.drafter(), connect={"name": f"d{i}"}) for i in range(3)]
    last = await other_member(t, at)
    await at.leading.peer.hang_up()
    await last.until(lambda: bool(last.enlists), "Q-41", "no ENLIST of the next view", TAKEOVER_TIMEOUT_S)
    t.trial.expect("ROLE-1", "a takeover changed ENLIST's `max_drafters`", allowed, last.enlists[0].max_drafters)
    await read_all(t, at)
    for drafter in drafters:
        await drafter.peer.alive("H-2")  # an ATTACH that was on its way has come
    got = sum(bool(drafter.seats) for drafter in drafters)
    if got > allowed:
        raise Failed("ROLE-1", "more drafters get the prompt than the client allowed", f"{allowed} at most", got)


@live_case("voter/takeover-without-drafters", "The client allowed no drafter: the next leader also attaches none",
           "ROLE-1", "Q-41", **VOTING)  # fmt: skip
async def takeover_without_drafters(t: LiveHarness) -> None:
    await _drafters(t, 0)


@live_case("voter/takeover-one-drafter", "The client allowed one drafter: the next leader attaches no second one",
           "ROLE-1", "Q-45", "Q-41", **VOTING)  # fmt: skip
async def takeover_one_drafter(t: LiveHarness) -> None:
    await _drafters(t, 1)


@live_case("voter/takeover-same-profile",
           "The contract names a numeric profile: no verifier with another one continues the session", "Q-45", "S-16",
           **VOTING)  # fmt: skip
async def takeover_same_profile(t: LiveHarness) -> None:
    model = t.own_model()
    at = await prepare_takeover(t, profile=model.profile)
    wrong = await mock_verifier(t, at.group.session.model, profile=bytes(31) + b"\7", connect={"name": "other"})
    last = await other_member(t, at)
    await at.leading.peer.hang_up()
    await trio.sleep(1.5)  # several turns of a voter that suspects
    t.trial.expect("Q-45", "the new leader sends ASSIGN to a verifier with other numerics", [], wrong.assigns)
    await mock_verifier(t, at.group.session.model)
    await last.until(lambda: bool(last.enlists), "Q-41", "no ENLIST of the next view", 2 * TAKEOVER_TIMEOUT_S)
    t.trial.expect("Q-45", "the new leader changed the numeric profile", model.profile, last.enlists[-1].profile)
    await read_all(t, at)


@live_case("voter/takeover-best-log", "Another member has the longer log: the leader continues from it", "Q-31", "Q-32",
           "Q-33", "S-17", **VOTING)  # fmt: skip
async def takeover_best_log(t: LiveHarness) -> None:
    at = await prepare_takeover(t, blocks=2)
    stream = at.group.session.stream()[0]
    longer = (*at.prompt, *stream[:8])
    await mock_verifier(t, at.group.session.model)
    last = await other_member(t, at, log=longer, label=(0, 4), known=at.known)
    await at.leading.peer.hang_up()
    await last.until(lambda: bool(last.prepares), "Q-32", "the adopted log is not proposed again", TAKEOVER_TIMEOUT_S)
    first = last.prepares[0]
    if first.height < 5 or at.known + len(first.tokens) < len(longer):
        raise Failed(
            "Q-33", "the new leader's first PREPARE omits recovered tokens", len(longer), at.known + len(first.tokens)
        )
    await read_all(t, at)


@live_case("voter/takeover-to-the-end", "The log ends the stream already: it is committed without a verifier", "Q-41",
           "Q-32", "Q-33", "Q-37", "Q-25", **VOTING)  # fmt: skip
async def takeover_to_the_end(t: LiveHarness) -> None:
    at = await prepare_takeover(t, end=True)
    last = await other_member(t, at)
    await at.leading.peer.hang_up()
    await last.until(lambda: bool(last.prepares), "Q-32", "the end is not proposed again", TAKEOVER_TIMEOUT_S)
    t.trial.expect("Q-32", "the new leader lost the finish reason", int(Finish.LENGTH), last.prepares[0].finish)
    await read_all(t, at)


@live_case("voter/takeover-to-another-end",
           "An end that only another member's log has is adopted with the tokens before it", "Q-31", "Q-32", "Q-33",
           "S-17", **VOTING)  # fmt: skip
async def takeover_to_another_end(t: LiveHarness) -> None:
    at = await prepare_takeover(t, blocks=2)
    stream, finish = at.group.session.stream()
    whole = (*at.prompt, *stream)
    await mock_verifier(t, at.group.session.model)
    last = await other_member(t, at, log=whole, label=(0, 4), known=at.known, finish=int(finish))
    await at.leading.peer.hang_up()
    await last.until(lambda: bool(last.prepares), "Q-32", "the end is not proposed again", TAKEOVER_TIMEOUT_S)
    first = last.prepares[0]
    t.trial.expect("Q-32", "the new leader's PREPARE changes the stream's finish reason", int(finish), first.finish)
    t.trial.expect("Q-33", "the new leader's PREPARE omits recovered tokens", len(whole), at.known + len(first.tokens))
    await read_all(t, at)


@live_case("voter/takeover-small-member",
           "The adopted log exceeds a member's max_payload: that member gets an ERROR, not an oversized frame", "Q-33",
           "F-2", **VOTING)  # fmt: skip
async def takeover_small_member(t: LiveHarness) -> None:
    await t.need_role(Role.LEADER)
    await t.keep("voters")
    group = await make_group(t, max_tokens=30_000)
    leading = await group.lead()
    await leading.prepare(group.session.prompt, tuple(4 + n % 500 for n in range(30_000)), int(Finish.LENGTH))
    small = await t.connect(Role.VOTER, identity=group.last, name="last", max_payload=1 << 16)
    await leading.peer.hang_up()
    channel, _ = await small.opening(Enlist, "Q-41", within=TAKEOVER_TIMEOUT_S)
    at, digest = len(group.session.prompt), group.session.digest
    await small.send(Enlisted(view=0, height=0, committed=at, position=at, digest=digest, tokens=()), channel)
    await small.refused(channel, "Q-33", ErrorCode.CONTEXT_TOO_LONG)
    longest = max(len(arrival.frame.payload) for arrival in small.arrivals)
    if longest > 1 << 16:
        raise Failed("F-2", "the node sends a payload larger than the receiver's max_payload", 1 << 16, longest)


@live_case("voter/takeover-refused", "A member that promised a later view refuses: nothing is proposed", "Q-43", "Q-30",
           **VOTING)  # fmt: skip
async def takeover_refused(t: LiveHarness) -> None:
    async def stale(hand: MockVoter, enlist: Enlist, right: Enlisted) -> Error:
        return Error(code=int(ErrorCode.VIEW_STALE), clause="Q-13", text="view 99 promised (suite simulation)")

    at = await prepare_takeover(t)
    await mock_verifier(t, at.group.session.model)
    last = await other_member(t, at, on_enlist=stale)
    await at.leading.peer.hang_up()
    await last.until(lambda: bool(last.enlists), "Q-41", "no ENLIST of the next view", TAKEOVER_TIMEOUT_S)
    await trio.sleep(0.5)
    t.trial.expect("Q-30", "PREPARE without a majority", [], last.prepares)


@live_case("voter/takeover-again", "A failed takeover is retried with a later view of the same node", "Q-42", "Q-2",
           "Q-30", "S-17", **VOTING)  # fmt: skip
async def takeover_again(t: LiveHarness) -> None:
    async def busy(hand: MockVoter, enlist: Enlist, right: Enlisted) -> Any:
        if len(hand.enlists) > 1:
            return right
        return Error(code=int(ErrorCode.LEADER_ALIVE), clause="Q-14", text="leader is alive (suite simulation)")

    at = await prepare_takeover(t)
    await mock_verifier(t, at.group.session.model)
    last = await other_member(t, at, on_enlist=busy)
    await at.leading.peer.hang_up()
    await last.until(lambda: len(last.enlists) > 1, "Q-42", "no second try", 2 * TAKEOVER_TIMEOUT_S)
    await read_all(t, at)


@live_case("voter/takeover-not-alone", "Alone, without a majority, a member proposes nothing and serves nothing new",
           "Q-30", "Q-34", "Q-51", **VOTING)  # fmt: skip
async def takeover_not_alone(t: LiveHarness) -> None:
    at = await prepare_takeover(t)
    await mock_verifier(t, at.group.session.model)
    await at.leading.peer.hang_up()
    reader = await resume(t, at.group, at.prompt)
    await reader.started()
    await reader.read_to(at.log[: at.known])
    await reader.peer.silent(reader.channel, "Q-51", 1.0)
    # It has not fenced itself off: the next leader is promised its view.
    later = await at.group.lead(2, at.known)
    at.group.check_report(later.answer, 0, 3, at.log, at.known, at.known)


@live_case("voter/takeover-fenced", "After the takeover the old leader's messages have no effect", "Q-10", "Q-13",
           "Q-21", bracket=True, **VOTING)  # fmt: skip
async def takeover_fenced(t: LiveHarness) -> None:
    at = await prepare_takeover(t)
    await mock_verifier(t, at.group.session.model)
    last = await other_member(t, at)
    await at.leading.peer.hang_up()
    await last.until(lambda: bool(last.prepares), "Q-41", "no takeover", TAKEOVER_TIMEOUT_S)
    peer = await at.group.link(0)
    channel = await peer.open(at.group.enlist_of(0))
    await peer.refused(channel, "Q-13", ErrorCode.VIEW_STALE)


@live_case("voter/takeover-member-without-role",
           "A group member without the voter role is not enlisted, and the session continues", "C-9", "Q-41",
           bracket=True, **VOTING)  # fmt: skip
async def takeover_member_without_role(t: LiveHarness) -> None:
    at = await prepare_takeover(t)
    await mock_verifier(t, at.group.session.model)
    last = await t.connect(Role.LEADER, identity=at.group.last, name="last")
    await at.leading.peer.hang_up()
    await trio.sleep(1.5)
    await last.alive("C-9")

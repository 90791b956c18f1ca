"""Section 16.9 at a voter: clients that resume their stream there."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from conformance.case import CheckFunction, case
from conformance.case import Rung as SuiteLevel
from conformance.live._kit.client import resume, resume_at
from conformance.live._kit.failover import mock_group
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import MockServer, expect_accepted
from conformance.live._kit.leader.voting import Group, LeaderChannel, make_group
from conformance.live._kit.quorum import (
    ANOTHER_PROFILE,
    QUIET_S,
    enlist_voter,
    enlist_with_log,
    error_of,
    send_together,
)
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import flip_last_bit
from dsdproto.registry import DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.messages import Close, Dismiss, Opened

PREFIX, STALE, UNKNOWN = ErrorCode.PREFIX_UNKNOWN, ErrorCode.VIEW_STALE, ErrorCode.SESSION_UNKNOWN


@live_case("voter/resume", "A resumed client gets the blocks after its prefix as they are committed, to the end",
           "Q-50", "Q-51", "Q-54", "S-10")  # fmt: skip
async def resume_reads_on(t: LiveHarness) -> None:
    group, leading, log = await enlist_with_log(t, blocks=4, committed=2)
    prompt = group.session.prompt
    first, second = leading.blocks[1], leading.blocks[2]
    readers = [await resume(t, group, tokens) for tokens in (prompt, first, second)]
    for reader in readers:
        await reader.started(0)
        await reader.read_to(second)
    await leading.commit(4)
    for reader in readers:
        await reader.read_to(log)
    await leading.prepare(log, (21, 22), int(Finish.LENGTH))
    await leading.commit()
    for reader in readers:
        await reader.read_to((*log, 21, 22))
        await reader.ends(int(Finish.LENGTH))


@live_case("voter/resume-uncommitted", "Accepted but uncommitted tokens are never served", "Q-51")
async def resume_uncommitted(t: LiveHarness) -> None:
    group, leading, _ = await enlist_with_log(t, blocks=3, committed=1)
    reader = await resume(t, group, group.session.prompt)
    await reader.started(0)
    await reader.read_to(leading.blocks[1])
    await reader.peer.silent(reader.channel, "Q-51", 0.3)


@live_case("voter/resume-behind", "A voter that is behind the client waits, and then answers", "Q-51", "Q-50")
async def resume_behind(t: LiveHarness) -> None:
    group, leading, log = await enlist_with_log(t, blocks=3, committed=1)
    reader = await resume(t, group, leading.blocks[2])
    await reader.peer.silent(reader.channel, "Q-51", 0.3)
    await leading.commit(3)
    await reader.started(0)
    await reader.read_to(log)


@live_case("voter/resume-after-end", "A finished stream is served for a while", "Q-63", "Q-50", "Q-37")
async def resume_after_end(t: LiveHarness) -> None:
    group, leading, log = await enlist_voter(t)
    await leading.prepare(log, (5, 6, 7), int(Finish.STOP_TOKEN))
    await leading.commit()
    await leading.dismiss(int(DismissReason.SESSION_ENDED))
    for tokens in (log, (*log, 5), (*log, 5, 6, 7)):
        reader = await resume(t, group, tokens)
        await reader.started()
        await reader.read_to((*log, 5, 6, 7))
        await reader.ends(int(Finish.STOP_TOKEN))


@live_case("voter/resume-unknown", "A session that the voter does not know is refused", "Q-50", "E-3", bracket=True)
async def resume_unknown(t: LiveHarness) -> None:
    group = await make_group(t)
    reader = await resume(t, group, group.session.prompt)
    await reader.peer.refused(reader.channel, "Q-50", UNKNOWN)
    await reader.peer.alive("E-3")


async def _prefix_unknown(t: LiveHarness, group: Group, tokens: tuple[int, ...], **how: Any) -> None:
    reader = await resume(t, group, tokens, **how)
    await reader.peer.refused(reader.channel, "Q-52", PREFIX)


@live_case("voter/resume-other-prefix", "RESUME with a prefix that differs from the committed one is refused", "Q-52",
           "S-PFX-3", "E-3", bracket=True)  # fmt: skip
async def resume_other_prefix(t: LiveHarness) -> None:
    group, leading, _ = await enlist_with_log(t, blocks=3, committed=2)
    right = leading.blocks[1]
    await _prefix_unknown(t, group, right, digest=bytes(32))
    await _prefix_unknown(t, group, (*right[:-1], 4 if right[-1] != 4 else 5))
    await _prefix_unknown(t, group, right, digest=group.session.digest_of(leading.blocks[2]))


@live_case("voter/resume-in-prompt", "A position within the prompt is refused", "Q-52", "E-3", bracket=True)
async def resume_in_prompt(t: LiveHarness) -> None:
    group, *_ = await enlist_with_log(t)
    await _prefix_unknown(t, group, group.session.prompt[:-1])


@live_case("voter/resume-close", "CLOSE ends a resumed client's channel, not the session", "Q-54", "S-15")
async def resume_close(t: LiveHarness) -> None:
    group, leading, log = await enlist_with_log(t, blocks=3, committed=1)
    reader = await resume(t, group, group.session.prompt)
    await reader.started(0)
    await reader.read_to(leading.blocks[1])
    await reader.peer.send(Close(), reader.channel)
    await reader.ends(int(Finish.CLOSED))
    waiting = await resume(t, group, leading.blocks[2])
    await waiting.peer.send(Close(), waiting.channel)
    await waiting.ends(int(Finish.CLOSED))
    await leading.prepare(log, (5,))


@live_case("voter/resume-other-profile",
           "A later view with another profile ends a resumed client's channel with VIEW_STALE", "Q-54",
           "Q-45")  # fmt: skip
async def resume_other_profile(t: LiveHarness) -> None:
    group, leading, _ = await enlist_with_log(t, blocks=3, committed=1)
    reader = await resume(t, group, group.session.prompt)
    await reader.started(0)
    await reader.read_to(leading.blocks[1])
    await leading.peer.hang_up()
    await group.lead(2, profile=bytes(31) + b"\3", profile_text="")
    await reader.peer.refused(reader.channel, "Q-54", STALE)


@live_case("voter/never-founded",
           "DISMISS with SESSION_ENDED on an empty ledger: the session is forgotten, but its id is kept", "Q-40",
           "Q-50", "Q-63", bracket=True)  # fmt: skip
async def never_founded(t: LiveHarness) -> None:
    group, leading, prompt = await enlist_voter(t)
    await leading.dismiss(int(DismissReason.SESSION_ENDED))
    peer = await group.link(2)
    channel = await peer.open(group.enlist_of(2))
    await peer.refused(channel, "Q-63", UNKNOWN)
    reader = await resume(t, group, prompt)
    await reader.peer.refused(reader.channel, "Q-63", UNKNOWN)


# ---------------------------------------------------------------- edge cases

VOTER, CLIENT = Role.VOTER, Role.CLIENT
CLOSED = int(Finish.CLOSED)


def _case(role: Role, name: str, title: str, *clauses: str, **more: Any) -> Callable[[CheckFunction], Any]:
    return case(
        f"{role.name.lower()}/{name}", title, clauses=clauses, rung=SuiteLevel.LIVE, role=role, timeout=90.0, **more
    )


async def _lead_next_view(leader: LeaderChannel, **target: Any) -> LeaderChannel:
    """Resign, and start the same node's next view (election term). Leadership rotates among three members."""
    await leader.dismiss(DismissReason.RESIGNED)
    return await leader.group.lead(leader.view + 3, peer=leader.peer, **target)


# ---------------------------------------------------------------- COMMIT


@_case(VOTER, "commit-behind-prepare", "A COMMIT pipelined with its PREPARE (and DISMISS) takes effect", "Q-39")
async def commit_behind_prepare(t: LiveHarness) -> None:
    client = await t.connect(CLIENT)
    for reason in (None, DismissReason.RESIGNED):
        group, leader, prompt = await enlist_voter(t)  # `leader` is the mock leader's channel.
        prepare = leader.prepare_of(prompt, (5, 6), finish=CLOSED)
        leader.blocks[1] = (*prompt, 5, 6)
        messages = [prepare, leader.commit_of(1), *([] if reason is None else [Dismiss(reason=reason)])]
        await send_together(leader.peer, *((leader.channel, message) for message in messages))
        await leader.peer.alive("H-2")
        reader = await resume_at(client, group, prompt)
        await reader.started()
        await reader.read_to(leader.blocks[1])
        await reader.ends(CLOSED)


@_case(VOTER, "commit-of-an-older-label", "COMMIT of a block that an earlier view proposed is refused", "Q-39")
async def commit_from_an_earlier_view(t: LiveHarness) -> None:
    """Prepare block 3 in one view, and commit it in a later view without preparing it again."""
    t.trial.referee.mocks.allow("Q-39")  # The mocks violate this clause on purpose.
    _, leader, _ = await enlist_with_log(t)
    later = await _lead_next_view(leader)
    await later.peer.send(leader.commit_of(3, view=later.view), later.channel)
    await later.peer.refused(later.channel, "Q-39", ErrorCode.LEDGER_MISMATCH)


# ---------------------------------------------------------------- a voter and its readers


@_case(
    VOTER, "resume-any-digest", "A wrong digest is refused at the prompt's end, at the last commit, and after the end",
    "Q-52", "E-3",
)  # fmt: skip
async def wrong_digest(t: LiveHarness) -> None:
    group, leader, log = await enlist_with_log(t, blocks=2, committed=1)
    client, prompt = await t.connect(CLIENT), group.session.prompt

    async def expect_wrong_digests_refused(tokens: tuple[int, ...]) -> None:
        right = group.session.digest_of(tokens)
        for digest in (bytes(32), flip_last_bit(right)):
            reader = await resume_at(client, group, tokens, digest)
            await client.refused(reader.channel, "Q-52", ErrorCode.PREFIX_UNKNOWN)

    await expect_wrong_digests_refused(prompt)
    await expect_wrong_digests_refused(leader.blocks[1])
    await client.refused((await resume_at(client, group, ())).channel, "Q-52", ErrorCode.PREFIX_UNKNOWN)
    waiting = await resume_at(client, group, log, bytes(32))
    await client.alive("H-2")
    await leader.prepare(log, (), CLOSED)
    await leader.commit()
    await client.refused(waiting.channel, "Q-52", ErrorCode.PREFIX_UNKNOWN)
    await expect_wrong_digests_refused(log)
    await (await resume_at(client, group, prompt)).started()


@_case(
    VOTER, "resume-far-ahead", "A client's RESUME waits until its prefix is committed, whatever the log holds",
    "Q-51", "Q-50",
)  # fmt: skip
async def far_ahead(t: LiveHarness) -> None:
    """Resume from prefixes that conflict with the uncommitted log, and that a later view then commits."""
    group, leader, log = await enlist_with_log(t, blocks=3, committed=1)
    client, prefix = await t.connect(CLIENT), leader.blocks[2]
    other = (*prefix, 4 if log[len(prefix)] != 4 else 5)
    readers = [await resume_at(client, group, tokens) for tokens in (other, (*other, 5, 6, 7))]
    await client.alive("H-2")
    await leader.commit(2)
    await client.silent(readers[0].channel, "Q-51", QUIET_S)
    later = await _lead_next_view(leader)
    await later.prepare(prefix, (*other[len(prefix) :], 5, 6, 7))
    await client.alive("H-2")
    for reader in readers:
        t.trial.expect("Q-51", "a voter answers RESUME before it has caught up", [], client.waiting(reader.channel))
    await later.commit()
    for reader in readers:
        await reader.started(later.view)
        await reader.read_to((*other, 5, 6, 7))


@_case(VOTER, "resume-end-alone", "An end without tokens is served when it is committed, not before", "Q-51", "Q-50")
async def end_without_tokens(t: LiveHarness) -> None:
    group, leader, log = await enlist_with_log(t, blocks=1, committed=0)
    await leader.prepare(log, (), CLOSED)
    await leader.commit(1)
    reader = await resume(t, group, log)
    await reader.started(0)
    await reader.peer.silent(reader.channel, "Q-51", QUIET_S)
    await leader.commit(2)
    await reader.ends(CLOSED)


@_case(VOTER, "resume-long", "A resumed stream longer than one BLOCK is served completely", "Q-50")
async def resume_long(t: LiveHarness) -> None:
    group, leader, prompt = await enlist_voter(t, max_tokens=2000)
    tokens = tuple(4 + number % 500 for number in range(1100))
    await leader.prepare(prompt, tokens)
    await leader.commit()
    await leader.peer.alive("H-2")
    reader = await resume(t, group, prompt)
    await reader.started(0)
    await reader.read_to(prompt + tokens)


@_case(VOTER, "resume-close-one", "CLOSE from one resumed client affects no other, nor the session", "Q-54")
async def close_one(t: LiveHarness) -> None:
    group, leader, log = await enlist_with_log(t, blocks=2, committed=1)
    client = await t.connect(CLIENT)
    closing, remaining = [await resume_at(client, group, leader.blocks[1]) for _ in range(2)]
    for reader in (closing, remaining):
        await reader.started(0)
    await client.send(Close(), closing.channel)
    await closing.ends(CLOSED)
    await leader.commit(2)
    await remaining.read_to(log)


@_case(
    VOTER, "resume-across-views", "Resumed clients stay across views of one target; OPENED announces a new target",
    "Q-54", "Q-45", "Q-50",
)  # fmt: skip
async def across_views(t: LiveHarness) -> None:
    group, leader, log = await enlist_with_log(t, blocks=1, committed=1)
    client, model = await t.connect(CLIENT), group.session.model
    readers = [await resume_at(client, group, log) for _ in range(2)]
    for reader in readers:
        await reader.started(0)
    leader = await _lead_next_view(leader)
    await leader.prepare(log, (5,))
    await leader.commit()
    log += (5,)
    for reader in readers:
        await reader.read_to(log)
    for target in ((model.name, bytes(32), ""), (model.name, ANOTHER_PROFILE, "text"), ("other", ANOTHER_PROFILE, "")):
        leader = await _lead_next_view(leader, model=target[0], profile=target[1], profile_text=target[2])
        for reader in readers:
            await client.refused(reader.channel, "Q-54", ErrorCode.VIEW_STALE)
        readers = [await resume_at(client, group, log)]
        opened = await client.expect(Opened, readers[0].channel, "Q-50")
        t.trial.expect("Q-50", "the voter's OPENED has the wrong election term (view)", leader.view, opened.view)
        got = (opened.model, opened.profile, opened.profile_text)
        problem = "OPENED misreports the current leader's target model"
        t.trial.expect("Q-45", problem, target, got, fields="model profile profile_text")
    await client.hang_up()  # the referee does not follow a leader that changes the model


@_case(
    VOTER, "resume-behind-other-profile", "A client still waiting for OPENED keeps waiting if the profile changes",
    "Q-51", since="draft-4",
)  # fmt: skip
async def behind_other_profile(t: LiveHarness) -> None:
    group, leader, log = await enlist_with_log(t)
    reader = await resume(t, group, log)
    await reader.peer.alive("H-2")
    later = await _lead_next_view(leader, profile=ANOTHER_PROFILE, profile_text="")
    await later.prepare(log, ())
    await later.commit()
    await reader.peer.expect(Opened, reader.channel, "Q-51")


# ---------------------------------------------------------------- a client


def _interruption_case(name: str, title: str, how: Callable[[MockServer], Awaitable[None]], blocks: int = 2) -> None:
    """Register a case in which ``how`` interrupts the client's stream after ``blocks`` blocks."""

    @_case(CLIENT, f"resume-after-{name}", title, "Q-53", "Q-50")
    async def check(t: LiveHarness) -> None:
        group = await mock_group(t, blocks=blocks)  # A leader and two voters, in mid-stream with the client.
        await how(group.serving)
        await group.go_on(await group.anywhere())  # Wait for RESUME at any voter, and serve the rest there.


_interruption_case(
    "opened", "A stream that is interrupted before its first block is resumed", lambda at: at.peer.hang_up(), blocks=0
)
_interruption_case(
    "connection-error", "A stream is resumed after an ERROR that ends the link",
    lambda at: at.peer.send(error_of(ErrorCode.HEARTBEAT_TIMEOUT)),
)  # fmt: skip
_interruption_case(
    "prefix-unknown", "A stream is resumed after a PREFIX_UNKNOWN that does not answer RESUME",
    lambda at: at.say(error_of(ErrorCode.PREFIX_UNKNOWN)),
)  # fmt: skip


@_case(
    CLIENT, "resume-other-profile", "After VIEW_STALE from the only remaining voter, the client retries it and accepts "
    "the profile that it names", "Q-53", "Q-54", "Q-50",
)  # fmt: skip
async def other_profile(t: LiveHarness) -> None:
    group = await mock_group(t)
    server = group.serving
    await group.voters.pop().hang_up()
    await server.peer.hang_up()
    first = await group.anywhere()
    server.peer, server.channel = first.peer, first.channel
    await server.say(server.opened_of(view=1))
    await server.send()
    await server.say(error_of(ErrorCode.VIEW_STALE))
    server.channel = (await group.anywhere()).channel
    profile = server.session.contract.profile or ANOTHER_PROFILE
    await server.say(server.opened_of(view=2, profile=profile, profile_text=""))
    await server.send_all()
    await expect_accepted(server)


@_case(CLIENT, "resume-answered-ahead", "OPENED at a later position than RESUME named is refused", "Q-50", "S-7")
async def answered_ahead(t: LiveHarness) -> None:
    group = await mock_group(t)
    await group.serving.peer.hang_up()
    first = await group.anywhere()
    wrong = group.serving.opened_of(position=group.serving.session.position + 1, view=1)
    # Deliberately invalid, so exempt from the suite's own checks.
    await first.peer.send(wrong, first.channel, wild=True)
    await first.peer.refused(first.channel, "Q-50", ErrorCode.PREFIX_UNKNOWN)

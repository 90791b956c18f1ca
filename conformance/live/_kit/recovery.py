"""Test setup: make a leader replace a lost verifier or succeed a lost leader, then pause at its next VERIFY."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from conformance.live._kit.client import open_stream, resume, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import Group, LeaderChannel, make_group
from conformance.live._kit.register import Recovery
from conformance.live._kit.sessions import Session
from conformance.live._kit.verifier import MockVerifier, Twist, mock_verifier
from conformance.live._kit.voter import MockVoter, mock_voter
from dsdproto.registry import Finish, Role

TAKEOVER_TIMEOUT_S = 8.0
"""Seconds for a node to request the next view. The timers of section 16.8 add up to far less."""


@dataclass
class TakeoverState:
    """A session that a mock leads in view 0, with the node's log and its committed position (``known``)."""

    group: Group
    leading: LeaderChannel
    log: tuple[int, ...]
    known: int

    @property
    def prompt(self) -> tuple[int, ...]:
        return self.group.session.prompt


async def prepare_takeover(
    t: LiveHarness,
    *,
    blocks: int = 3,
    committed: int = 1,
    max_tokens: int = 14,
    end: bool = False,
    max_drafters: int = 0,
    **contract: Any,
) -> TakeoverState:
    """Replicate blocks of two of the target's tokens. With ``end``, the last one ends the stream."""
    await t.need_role(Role.LEADER)
    await t.keep("voters")  # or the third member would be named in groups of other cases
    group = await make_group(t, max_tokens=2 * blocks if end else max_tokens, **contract)
    leading = await group.lead(max_drafters=max_drafters)
    log = group.session.prompt
    stream = group.session.stream()[0]
    for n in range(blocks):
        finish = int(Finish.LENGTH) if end and n == blocks - 1 else None
        await leading.prepare(log, stream[2 * n : 2 * n + 2], finish)
        log += stream[2 * n : 2 * n + 2]
    if committed:
        await leading.commit(committed)
    known = len(leading.blocks[committed] if committed else group.session.prompt)
    return TakeoverState(group, leading, log, known)


async def other_member(t: LiveHarness, at: TakeoverState, **options: Any) -> MockVoter:
    """Connect the group's third voter. By default its log is empty."""
    connect = {"identity": at.group.last, "name": "last"}
    return await mock_voter(t, at.group.session.model, connect=connect, **options)


async def read_all(t: LiveHarness, at: TakeoverState) -> None:
    """Resume a client at the node, and check that it receives the target's whole stream."""
    reader = await resume(t, at.group, at.prompt)
    await reader.started()
    stream, finish = at.group.session.stream()
    await reader.read_to((*at.prompt, *stream))
    await reader.ends(int(finish))


@dataclass
class Recovered:
    """A session whose new ``verifier`` withholds its first verdict until the case allows it."""

    session: Session
    verifier: MockVerifier
    read_to_end: Callable[[], Awaitable[object]]


async def _read_at_voter(t: LiveHarness, previous: TakeoverState) -> None:
    """Read the whole stream after a takeover, and advance the expected session state to its end."""
    await read_all(t, previous)
    session = previous.group.session
    session.extend(session.stream()[0])


async def recover(
    t: LiveHarness,
    recovery: Recovery,
    twist: Twist | None = None,
    *,
    contract: dict[str, Any] | None = None,
    hello: dict[str, Any] | None = None,
    grammars: str | None = None,
    logprobs: int | None = None,
) -> Recovered:
    """Run a session, then disconnect its verifier or its previous leader.

    The optional callback may replace the new mock verifier's verdicts. The keyword options are unused in a takeover.
    """
    add_verifier = partial(mock_verifier, t, t.own_model(), connect=hello, grammars=grammars)
    read_to_end: Callable[[], Awaitable[object]]

    if recovery is Recovery.TAKEOVER:
        await t.need_role(Role.VOTER)
        previous = await prepare_takeover(t, max_drafters=8)
        await other_member(t, previous)  # Connect the third voter, so that a majority outlives the old leader.
        session = previous.group.session
        to_disconnect = previous.leading.peer
        read_to_end = partial(_read_at_voter, t, previous)
    else:
        old_verifier = await add_verifier(allowed=1)  # The verifier pauses after one verdict.
        session = solo_session(t, **(contract or {}))
        stream = await open_stream(t, session, logprobs=logprobs, **(hello or {}))
        await stream.start()
        await old_verifier.wait_for_verify(2)
        to_disconnect = old_verifier.peer
        read_to_end = stream.finish
    verifier = await add_verifier(twist=twist, allowed=0)
    await to_disconnect.hang_up()
    clause = "Q-41" if recovery is Recovery.TAKEOVER else "L-4"
    await verifier.until(lambda: bool(verifier.requests), clause, f"no VERIFY after the {recovery}", TAKEOVER_TIMEOUT_S)
    return Recovered(session, verifier, read_to_end)

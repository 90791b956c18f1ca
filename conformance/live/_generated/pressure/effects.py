"""A refused message has no effect (clause E-3), and an ended session leaves nothing reserved.

A case sends a situation's message with one defect after another, each time in a new situation. It then looks at what
all the node's peers have received, and probes the node's state.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

import trio

from conformance.live._kit.client import resume
from conformance.live._kit.defects import AFTER_FATAL_FRAME, UNKNOWN_KEY, encode_with
from conformance.live._kit.dimensions import WITH_VOTERS, register
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.links import BURST_FRAMES, refused_hello
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.quorum import enlist_with_log, error_of
from conformance.live._kit.situations import OPENINGS, SETTLE_S, SITUATIONS, Setup, Situation
from conformance.verdict import Failed, Wrong
from dsdproto.registry import DismissReason, ErrorCode, Role
from dsdproto.wire import messages as m
from dsdproto.wire.codec import encode_message

MAX_SESSIONS = 280
"""More than the nodes that we know can hold."""
MAX_CONCURRENT = 7
"""Few enough to leave room for other cases."""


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
        subject = f"{described(situation.message).split()[0]} ({defect})"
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
                    frames += (
                        encode_with(UNKNOWN_KEY, closing, channel) if is_refused else encode_message(channel, ending)
                    )
            await peer.raw(frames, "sessions that end at once")
            await peer.alive("H-2")
            await peer.hang_up()
            for other in situation.effects:  # A backlog would make their messages seem late.
                await other.alive("H-2")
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
    same: dict[str, Any] = {"identity": peer.identity, "instance": peer.hello.instance}
    await refused_hello(t, "C-5", ErrorCode.CLUSTER_MISMATCH, cluster=bytes(16), **same)
    await refused_hello(t, "C-7", ErrorCode.VERSION_UNSUPPORTED, version_min=0xFFF0, version_max=0xFFF0, **same)
    await trio.sleep(SETTLE_S)
    await peer.alive("E-3")


async def abandoned_stream(t: LiveHarness) -> None:
    """However a leader abandons a log without an end, a client that has resumed at the voter gets no END."""
    dismissals = [m.Dismiss(reason=int(reason)) for reason in (DismissReason.SESSION_ENDED, DismissReason.RESIGNED)]
    endings = [*dismissals, error_of(ErrorCode.COMPUTE_FAILED), None]
    for (blocks, committed), ending in product(((0, 0), (2, 0), (2, 1), (2, 2)), endings):
        group, leader, _ = await enlist_with_log(t, blocks, committed)
        reader = await resume(t, group, group.session.prompt)
        await reader.started()
        await (leader.peer.hang_up() if ending is None else leader.peer.send(ending, leader.channel))
        await trio.sleep(SETTLE_S)
        await reader.peer.alive("H-2")
        for arrival in reader.peer.arrivals:
            if isinstance(arrival.message, m.End):
                raise Wrong("E-4", "an abandoned stream is reported as complete", "no END", described(arrival.message))
        await reader.peer.hang_up()
        await leader.peer.hang_up()


_ON_ONE_LINK = ("seat", "repeated-enlist")
"""Situations whose probe needs the link, which a fatal frame would close."""

_register = partial(register, "effects", since="draft-11")
for _role, _name, _setup, _fields in SITUATIONS:
    _defects = [*_fields.split(), UNKNOWN_KEY, *([] if _name in _ON_ONE_LINK else [AFTER_FATAL_FRAME])]
    _has_voters = _name in ("enlisted", "vote", "open-after-loss")
    _options = WITH_VOTERS if _has_voters else {"extension": "quorum" * (_role is Role.CLIENT)}
    _title = f"A refused message has no effect ({_name.replace('-', ' ')})"
    _register(_role, _name, _title, "E-3", partial(no_effect, setup=_setup, defects=_defects), **_options)
    if _setup is OPENINGS.get(_role):
        _check = partial(no_capacity, setup=_setup, defects=_fields.split())
        _register(_role, f"{_name}-capacity", "Refused sessions take no capacity", "E-3", _check, timeout=120.0)
for _role, _closing, _clause in (
    (Role.VERIFIER, m.Release(), "V-12"),
    (Role.DRAFTER, m.Detach(reason=0), "D-2"),
    (Role.LEADER, m.Close(), "L-13"),
):
    _check = partial(capacity_returns, setup=OPENINGS[_role], closing=_closing)
    _register(_role, "ended-capacity", "Ended sessions take no capacity", f"{_clause} CH-8", _check, timeout=120.0)
_register(
    Role.VERIFIER, "busy-capacity", "Sessions that end in a round take no capacity", "V-12", busy_capacity_returns
)
_register(Role.VOTER, "abandoned", "An abandoned stream is not reported as complete", "E-4", abandoned_stream)
for _role in Role:
    _register(_role, "hello", "A refused HELLO has no effect", "E-3 C-14", refused_handshake)

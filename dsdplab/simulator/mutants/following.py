"""Injectable bugs in followers (hot standby verifiers) and in moving a session between verifiers.

Each `@mutant` names the clause that the bug breaks and the attributes to patch. The function receives the original and
returns its faulty replacement, which the fault simulator must detect.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from dsdplab.simulator.mutants._injection import mutant
from dsdproto.effects import Refuse
from dsdproto.roles.leader import Leader, _failover, _worker_selection, workers
from dsdproto.roles.leader.session import ALL_TOKENS_SENT, Session, TargetInfo, VerifierHandle
from dsdproto.roles.verifier import requests
from dsdproto.roles.verifier.checks import SessionView
from dsdproto.wire.messages import Follow


@mutant("V-14", (requests, "check_follow"), followers=True)
def follow_is_taken_without_its_base(original: Callable[..., None]) -> Callable[..., None]:
    """A standby appends replicated tokens (FOLLOW) without checking that they extend its own prefix."""

    def check(follow: Follow, session: SessionView, max_context: int) -> None:
        original(replace(follow, position=session.chain.position, base=session.chain.short), session, max_context)

    return check


@mutant("L-16", (_failover, "catch_up"), followers=True)
def changing_over_loses_tokens(original: Callable[..., None]) -> Callable[..., None]:
    """On failover, the promoted standby is not sent the tokens that were verified since its last update."""

    def catch_up(leader: Leader, session: Session, seat: VerifierHandle) -> None:
        seat.told = ALL_TOKENS_SENT  # mark the follower as up to date without sending it anything

    return catch_up


@mutant("L-10", (workers, "answer_due"), followers=True)
def silent_verifier_is_not_let_go(original: Callable[..., None]) -> Callable[..., None]:
    """A standby is promoted, but the timed-out verifier is sent no error, so its VERIFY stays outstanding."""

    def on_verdict_timeout(leader: Leader, session: Session, now: float) -> None:
        before = len(leader.out)
        original(leader, session, now)
        leader.out[before:] = [effect for effect in leader.out[before:] if not isinstance(effect, Refuse)]

    return on_verdict_timeout


@mutant("L-5", (_worker_selection, "same_target"), followers=True)
def another_profile_is_good_enough(original: Callable[..., bool]) -> Callable[..., Any]:
    """A verifier with a different numeric profile (weights, dtype, kernels) becomes a standby, and takes over."""

    def same_target(one: TargetInfo, other: TargetInfo) -> bool:
        return one.model == other.model

    return same_target

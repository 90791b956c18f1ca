"""Configures a client under test, and checks what it reports about its sessions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from conformance.chaos.town import Node
from conformance.live._kit.sessions import Session
from conformance.reach._responses import outcomes_of
from conformance.verdict import Failed, Inconclusive

ENOUGH = 30.0
"""Seconds for its streams to go on and end."""


def client_config(session: Session) -> dict[str, Any]:
    """`session` of verb start, so that the client asks for the stream of ``session``."""
    sampling = session.contract.sampling
    return {
        "prompt": list(session.prompt),
        "temperature": sampling.temperature,
        "seed": str(sampling.seed) if sampling.seed >= 1 << 53 else sampling.seed,
        "max_tokens": session.contract.max_tokens,
        "stop_tokens": [],
        "max_drafters": 0,
        "origins": 0,
    }


async def checked_outcomes(client: Node, session: Session, served: Sequence[Session] = ()) -> list[dict[str, Any]]:
    """What the client reports of its sessions: each is a beginning of the stream, and complete only with all of it.

    Streams follow from the contracts on the wire. ``session`` gives the target, unless a mock leader ``served`` them.
    Raises Failed, or Inconclusive where it had no session at all.
    """
    outcomes = outcomes_of(await client.stop(wait=ENOUGH))
    observed = client.town.trial.referee.streams
    opened = {name.hex(): Session(name, each.contract, session.model) for name, each in observed.items()}
    opened |= {each.id.hex(): replace(each, committed=[]) for each in served}
    for outcome in outcomes:
        stream, finish = opened.get(outcome.get("session", ""), session).stream()
        tokens = tuple(outcome.get("tokens", ()))
        if tokens != stream[: len(tokens)]:
            raise Failed("S-17", "the client reported tokens that differ from the target's", stream, tokens)
        if "finish" not in outcome:
            continue
        if outcome["finish"] != finish or tokens != stream:
            said = "the client reported an incomplete stream as complete"
            raise Failed(
                "E-4", said, (len(stream), finish.name), (len(tokens), outcome["finish"]), fields="tokens finish"
            )
    if not outcomes:
        raise Inconclusive("the client reported no session, so there is nothing to check")
    return outcomes

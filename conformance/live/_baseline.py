"""Check a verifier whose model the suite does not have, against its own output (clause S-SAMP-13).

A numeric profile promises that logits depend on the prefix alone. So the verifier first decodes a session one token a
round, and every later verdict must repeat those tokens and margins, whatever the drafts, the batch and the cache.
Margins are what makes the check sharp: they change with the last bits of the logits, long before a token does.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from conformance.live.sessions import NO_PROFILE, Model, Session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.live.verifying import assign
from conformance.verdict import Unsupported
from dsdproto.registry import Role


@dataclass
class RecordedSession(Session):
    """A session whose expected tokens come from the verifier's own stream without drafts."""

    baseline: dict[tuple[int, ...], dict[str, Any]] = field(default_factory=dict)
    """The token and margin that follow each prefix of that stream."""

    @property
    def predictable(self) -> bool:
        return True

    def choose(self, prefix: tuple[int, ...], model: Model | None = None) -> dict[str, Any]:
        # Verification stops at the first wrong draft, so any token will do after other prefixes.
        return self.baseline.get(prefix, {"token": 4, "margin": 0})


async def predictable_session(t: LiveHarness, **changes: Any) -> Session:
    """Return a session whose whole stream is known, by computing or recording it. ``changes`` go to the contract.

    Raises Unsupported for a real model without a numeric profile, which promises no equal bits.
    """
    session = await t.session(**changes)
    if session.predictable:
        return session
    if session.model.profile == NO_PROFILE:
        raise Unsupported("this case needs bit-exact output, which the target model does not promise (S-SAMP-13)")
    recorded = RecordedSession(t.rng.randbytes(16), session.contract, session.model, session.max_context)
    peer = await t.connect(Role.LEADER, name="baseline")
    work = await assign(peer, session)
    while session.finish_at(prefix := session.tokens) is None:
        verdict = await work.ask()  # Run one VERIFY round and check its verdict.
        recorded.baseline[prefix] = {"token": verdict.token, "margin": verdict.margin}
    await work.release()
    await peer.alive("H-2")
    await peer.leave()
    return recorded

"""Check a verifier whose model the suite does not have, against its own output (clause S-SAMP-13).

This needs a verifier that declares bit-exact logits, which depend only on the prefix. It first decodes without drafts,
one token per round. Later runs must repeat each token and its score margin over the runner-up, regardless of drafts,
batching and caching. The margin reveals changes in the logits' last bits that are too small to change the token.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.sessions import NO_PROFILE, Model, Session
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
    """Return a session whose whole stream is known, by computing or recording it. ``changes`` override settings.

    Raises Unsupported for a real model that does not declare bit-exact logits.
    """
    session = await t.session(**changes)
    if session.predictable:
        return session
    if session.model.profile == NO_PROFILE:
        raise Unsupported("this case needs bit-exact output, which the target model does not promise (S-SAMP-13)")
    recorded = RecordedSession(t.rng.randbytes(16), session.contract, session.model, session.max_context)
    peer = await t.connect(Role.LEADER, name="baseline")
    assignment = await assign(peer, session)
    while session.finish_at(prefix := session.tokens) is None:
        verdict = await assignment.ask()  # Run one VERIFY round and check its verdict.
        recorded.baseline[prefix] = {"token": verdict.token, "margin": verdict.margin}
    await assignment.release()
    await peer.alive("H-2")
    await peer.leave()
    return recorded

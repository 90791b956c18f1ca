"""The names of KV cache blocks, and prompts that fill several (sections 14.4, 14.15 and 14.16)."""

from __future__ import annotations

from conformance import reference
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.sessions import Session
from dsdproto.registry import Feature

LAYOUT = "layout=tm-1\n"  # The only valid KV cache layout of the test model TM-1.
ABSENT = bytes(32)  # The digest with which HELD marks a block that the holder lacks.
PLAIN_FEATURES = tuple(map(int, (Feature.TREES, Feature.SCORES, Feature.ORIGINS, Feature.STATE)))
DISK_FEATURES = (*PLAIN_FEATURES, int(Feature.DISK), int(Feature.CHECKPOINTS))
CACHED_PROMPT_TOKENS = 300


def names_of(session: Session, layout: str = LAYOUT, scope: bytes | None = None) -> list[bytes]:
    """Return the cache keys of the session's full blocks, first to last (clause ST-14)."""
    scope = session.digests(())[0] if scope is None else scope
    return reference.state_names(session.model.profile, layout, scope, list(session.tokens))


async def cached_prompt(t: LiveHarness) -> tuple[int, ...]:
    model = await t.model()
    return tuple(t.rng.randrange(4, model.v) for _ in range(min(CACHED_PROMPT_TOKENS, await t.max_context() // 2)))

"""Injectable bugs in KV cache transfer, and in what verifiers cache from sessions.

Each `@mutant` names the clauses that the bug breaks and the attributes to patch. The function receives the original and
returns its faulty replacement, which the fault simulator must detect. These bugs show only in scenarios with
standby verifiers and KV cache transfer.

Several patch the export and import of KV cache blocks in the deterministic test model, which caches one integer per
position.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from typing import Any

from dsdplab.simulator.mutants._injection import mutant
from dsdpmodels import tm1
from dsdpmodels.base import StateDiffers
from dsdpmodels.tm1 import ROW_BYTES
from dsdpmodels.tm1 import Tm1Target as DeterministicTarget
from dsdproto.effects import Key
from dsdproto.registry import DIGEST_BYTES, STATE_BLOCK
from dsdproto.roles.verifier import Verifier, leaving
from dsdproto.roles.verifier._prefix_cache.tiers import Tiers
from dsdproto.roles.verifier._prefix_cache.uploads import Prefix
from dsdproto.roles.verifier.session import Session
from dsdproto.state._receiver import FetchState
from dsdproto.wire.messages import Held


@mutant("V-12, V-20", (leaving, "released"), followers=True)
def prefix_outlives_its_release(original: Callable[..., None]) -> Callable[..., None]:
    """A session's KV cache is kept after RELEASE, although its client allowed no sharing."""

    def released(verifier: Verifier, key: Key, now: float) -> None:
        session = verifier.sessions.get(key)
        if session is not None:
            # Assigning a prefix cache namespace makes the session cacheable.
            session.domain = session.domain or session.chain.digest_at(0)
        original(verifier, key, now)

    return released


@mutant("V-11, V-12", (tm1._Contexts, "cached"), followers=True)
def what_was_replaced_is_not_rolled_back(original: Callable[..., int]) -> Callable[..., int]:
    """A returning session reuses its whole cached state, even where its tokens have changed."""

    def cached(self: Any, key: Hashable, prefix: Sequence[int]) -> int:
        return min(len(self._known.get(key, ([], []))[0]), len(prefix))

    return cached


@mutant("ST-2", (Tiers, "prefixes"), (DeterministicTarget, "export"), followers=True)
def last_block_is_given_before_it_is_full(original: Callable[..., Any]) -> Callable[..., Any]:
    """A partly computed block is sent to other verifiers, with its last positions blank."""
    if original.__name__ == "prefixes":

        def prefixes(self: Tiers, request: object, sessions: Collection[Session]) -> Iterator[Prefix]:
            yield from original(self, request, ())
            for session in sessions:
                if session.cached >= STATE_BLOCK:
                    yield Prefix(session.key, session.scope, session.chain.tokens)

        return prefixes

    def export(self: DeterministicTarget, key: Hashable, prefix: Sequence[int], start: int) -> bytes:
        computed = prefix[: self.cached(key, prefix)]
        block: bytes = original(self, key, computed, start)
        return block.ljust(self.block_bytes, b"\0")

    return export


@mutant("ST-10", (DeterministicTarget, "adopt"), followers=True)
def fetched_position_counts_as_computed(original: Callable[..., int]) -> Callable[..., int]:
    """The next token comes from the hidden state of the last transferred position, which was never computed here."""

    def import_blocks(self: Any, key: Hashable, prefix: Sequence[int], start: int, blocks: Sequence[bytes]) -> int:
        before = self.cached(key, prefix)
        end = original(self, key, prefix, start, blocks)
        if end > before:
            kv_entries = self._contexts._known[key][1]
            kv_entries[-1] = kv_entries[-2]
        return end

    return import_blocks


@mutant("ST-10", (DeterministicTarget, "adopt"), followers=True)
def seam_is_not_looked_at(original: Callable[..., int]) -> Callable[..., int]:
    """Transferred state is used even if recomputing its last position gives a different result."""

    def import_blocks(self: Any, key: Hashable, prefix: Sequence[int], start: int, blocks: Sequence[bytes]) -> int:
        try:
            return original(self, key, prefix, start, blocks)
        except StateDiffers:
            end = start + STATE_BLOCK * len(blocks)
            rows = b"".join(blocks)[(self.cached(key, prefix) - start) * ROW_BYTES :]
            kv_entries = [int.from_bytes(rows[at : at + 8], "big") for at in range(0, len(rows), ROW_BYTES)]
            self._contexts.put(key, prefix[:end], kv_entries)
            return end

    return import_blocks


@mutant("ST-7", (FetchState, "held"), followers=True)
def zero_digest_counts_as_a_block(original: Callable[..., None]) -> Callable[..., None]:
    """A receiver waits for blocks that the holder has reported as missing."""

    def on_held_message(self: FetchState, message: Held) -> None:
        original(self, message)
        digests = [message.digests[at : at + DIGEST_BYTES] for at in range(0, len(message.digests), DIGEST_BYTES)]
        self.due = list(zip(self.numbers, digests, strict=True))

    return on_held_message

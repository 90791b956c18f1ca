"""Checked targets for scenarios with KV cache transfer.

Whatever state a target has received, cached or rolled back, each verification result is compared with that of the same
deterministic test model without a KV cache.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Hashable, Sequence
from functools import lru_cache

from dsdplab.simulator.tables import TableVerifier as StatelessVerifier
from dsdplab.simulator.violation import Violation
from dsdpmodels.tm1 import ROW_BYTES
from dsdpmodels.tm1 import Tm1Target as DeterministicTarget
from dsdproto.registry import STATE_BLOCK
from dsdproto.roles.work import ExportItem, GrammarDone, GrammarWork, PrefillItem, VerifyDone, VerifyWork
from dsdproto.testmodel import TestModel, advance, context_of, state_row
from reference_nodes.runtime.executors import VerifyExecutor

EXECUTORS = logging.getLogger("dsdp.executors")


@lru_cache(maxsize=1 << 10)
def block_of(prefix: tuple[int, ...]) -> bytes:
    """Return the state of a prefix's last 64 positions (clause ST-15), computed directly from the test model."""
    context, rows = context_of(prefix[:-STATE_BLOCK]), []
    for token in prefix[-STATE_BLOCK:]:
        context = advance(context, token)
        rows.append(state_row(context))
    return b"".join(rows)


class CorruptingTarget(DeterministicTarget):
    """Exports state with one bit flipped. The digest matches the corrupted data."""

    def export(self, key: Hashable, prefix: Sequence[int], start: int) -> bytes:
        """Return a KV cache block, with one bit of its last position flipped."""
        block = bytearray(super().export(key, prefix, start))
        block[-ROW_BYTES] ^= 1
        return bytes(block)


class WatchedTarget:
    """An executor whose results are checked.

    :param may_hold: returns the sessions whose state may currently be cached.
    :param errs: whether this target exports corrupt state.
    :param exact: whether all nodes export correct state.
    """

    def __init__(
        self, model: TestModel, may_hold: Callable[[], Collection[Hashable]], *, errs: bool = False, exact: bool = True
    ) -> None:
        self._target = CorruptingTarget(model) if errs else DeterministicTarget(model)
        self._executor, self._reference = VerifyExecutor(self._target), StatelessVerifier(model)
        self._may_hold, self._exact = may_hold, exact

    def run(self, work: VerifyWork | GrammarWork) -> VerifyDone | GrammarDone:
        """See :meth:`VerifyExecutor.run`. Raises Violation."""
        if isinstance(work, GrammarWork):
            return self._executor.run(work)
        done = self._execute(work)
        expected_results = self._reference.run(VerifyWork(work.score, None, ())).walks
        for item, result, expected in zip(work.score, done.walks, expected_results, strict=True):
            if result != expected:
                text = (
                    f"wrong verification result after {len(item.prefix)} tokens: "
                    f"the target model returned {result}, but recomputing gives {expected}"
                )
                raise Violation("verdict", text)
        if self._exact and work.prefill is not None and work.prefill.blocks:
            _check_imported_blocks(work.prefill, done)
        if self._exact and work.export is not None and done.exported is not None:
            _check_block(work.export, done.exported[0])
        leaked = self._target.sessions - set(self._may_hold())
        if leaked:
            raise Violation("memory", f"a target still holds state of ended sessions: {sorted(map(str, leaked))}")
        return done

    def _execute(self, work: VerifyWork) -> VerifyDone:
        if self._exact:
            return self._executor.run(work)
        level = EXECUTORS.level
        EXECUTORS.setLevel(logging.ERROR)  # warnings about corrupt state are expected here
        try:
            return self._executor.run(work)
        finally:
            EXECUTORS.setLevel(level)


def _check_imported_blocks(item: PrefillItem, done: VerifyDone) -> None:
    for number, block in enumerate(item.blocks, start=1):
        _check_block(ExportItem(item.session, item.prefix[: item.start + number * STATE_BLOCK]), block)
    if done.differs:
        raise Violation("state", f"correct KV cache blocks from position {item.start} on were reported as corrupt")


def _check_block(item: ExportItem, block: bytes | memoryview) -> None:
    if block != block_of(item.prefix):
        raise Violation("state", f"the KV cache block for the 64 positions before {len(item.prefix)} is wrong")

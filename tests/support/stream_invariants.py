"""Invariants of a client's stream and of the voters' records."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from dsdproto.invariants import _must
from dsdproto.roles.leader.session import BlockRecord, EndRecord


def check_stream(seen: Sequence[int], expected: Sequence[int], complete: bool) -> None:
    """What a client saw is the target's own stream: a prefix of it at any time, all of it at the end.

    Says at which token the two part.
    """
    for index, (got, want) in enumerate(zip(seen, expected)):
        _must(got == want, f"token {index} of the stream is {got}, but the target alone generates {want}")
    _must(len(seen) <= len(expected), f"{len(seen)} tokens, but the target alone generates {len(expected)}")
    if complete:
        _must(len(seen) == len(expected), f"the stream ended after {len(seen)} of {len(expected)} tokens")


def check_records(records: Sequence[BlockRecord | EndRecord]) -> None:
    """Stored records of one session chain up: heights count, each block extends the one before, the end is last."""
    _must(not any(isinstance(record, EndRecord) for record in records[:-1]), "a record after the end of the stream")
    blocks = [record for record in records if isinstance(record, BlockRecord)]
    if blocks and isinstance(records[-1], EndRecord):
        _must(records[-1].digest == blocks[-1].digest, "the end names another prefix than the last block")
    for before, after in pairwise(blocks):
        _must(after.height == before.height + 1, f"height {after.height} after {before.height}")
        _must(after.base == before.digest, f"block {after.height} does not extend block {before.height}")
        _must(
            after.position == before.position + len(before.tokens),
            f"block {after.height} starts at {after.position}, block {before.height} ended at "
            f"{before.position + len(before.tokens)}",
        )

"""Wire encoding of token log probabilities in VERDICT and BLOCK (SPEC.md, clause S-23).

Each is sent as a *cost*, -log2 p in units of 1/4096 bit. Costs are integers, so equal logits give equal values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode, Scope
from dsdproto.wire.messages import Contract

COST_BYTES = 3
COST_UNITS_PER_BIT = 1 << 12
"""Cost units per bit."""


class Logprob(NamedTuple):
    """The log probability of one generated token, and of the top alternatives."""

    cost: int
    likeliest: tuple[tuple[int, int], ...] = ()
    """(token, cost) of the likeliest tokens at this position, best first"""


def pack_logprobs(found: Sequence[Logprob]) -> bytes:
    numbers = (number for each in found for number in (each.cost, *(part for pair in each.likeliest for part in pair)))
    return b"".join(number.to_bytes(COST_BYTES, "big") for number in numbers)


def unpack_logprobs(
    data: bytes | None, wanted: int | None, count: int, contract: Contract, code: ErrorCode
) -> tuple[Logprob, ...]:
    """Decode the logprobs of ``count`` tokens. Return an empty tuple if none were requested.

    :param wanted: the ``logprobs`` field of OPEN.
    :param code: error code of the PeerError that is raised if ``data`` does not match the request.
    """
    if wanted is None and data is None:
        return ()
    if wanted is None or data is None:
        problem = "`logprobs` was sent but not requested" if wanted is None else "the requested `logprobs` is missing"
        raise PeerError(code, "S-23", problem, scope=Scope.SESSION)
    width = 1 + 2 * min(wanted, contract.vocabulary_size)
    if len(data) != COST_BYTES * width * count:
        text = f"`logprobs` has {len(data)} bytes, but needs {COST_BYTES * width} for each of {count} tokens"
        raise PeerError(code, "S-23", text, scope=Scope.SESSION)
    numbers = [int.from_bytes(data[at : at + COST_BYTES], "big") for at in range(0, len(data), COST_BYTES)]
    found = []
    for at in range(0, len(numbers), width):
        tokens, costs = numbers[at + 1 : at + width : 2], numbers[at + 2 : at + width : 2]
        if max(tokens, default=0) >= contract.vocabulary_size:
            raise PeerError(code, "S-23", f"`logprobs` has the invalid token id {max(tokens)}", scope=Scope.SESSION)
        found.append(Logprob(numbers[at], tuple(zip(tokens, costs))))
    return tuple(found)

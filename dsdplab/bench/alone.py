"""The target alone: its backend in this process, one token at a time, nothing of DSDP in between but the sampler."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass

from dsdpmodels.base import TargetBackend, TreeRequest, capacity_of, sessions_of
from dsdproto.sampling import CoupledSampler, SamplingParameters
from dsdproto.wire.messages import Contract

KEY = "alone"
TOGETHER = 16
"""Answers that share a forward in :func:`decode_side_by_side`."""


@dataclass(frozen=True, slots=True)
class Alone:
    tokens: tuple[int, ...]
    seconds: float


def decode_alone(backend: TargetBackend, contract: Contract) -> Alone:
    """What every stream for ``contract`` on this target must equal. Raises BackendError."""
    sampler = _sampler(contract)
    prefix = list(contract.prompt)
    begin = time.perf_counter()
    try:
        while len(prefix) - len(contract.prompt) < contract.max_tokens and len(prefix) < backend.max_context:
            (rows,) = backend.score([TreeRequest(KEY, tuple(prefix))])
            prefix.append(sampler.choose(rows.row(0), len(prefix)).token)
            if prefix[-1] in contract.stop_tokens:
                break
    finally:
        backend.release(KEY)
    return Alone(tuple(prefix[len(contract.prompt) :]), time.perf_counter() - begin)


def decode_side_by_side(
    backend: TargetBackend,
    contracts: Sequence[Contract],
    progress: Callable[[str, int, int], None],
    begin: Callable[[Hashable, Sequence[int]], None] = lambda key, prompt: None,
) -> list[tuple[int, ...]]:
    """The tokens of :func:`decode_alone` for each, sooner: a forward for many takes little more than one for one.

    :param begin: may give a session of the backend its prompt from elsewhere.

    Raises BackendError.
    """
    texts, samplers = [list(contract.prompt) for contract in contracts], [_sampler(each) for each in contracts]
    ends = [min(len(each.prompt) + each.max_tokens, backend.max_context) for each in contracts]
    waiting, going = [number for number, text in enumerate(texts) if len(text) < ends[number]], list[int]()
    together = sessions_of(backend, min(TOGETHER, backend.max_rows))
    room = capacity_of(backend) or sum(ends)
    try:
        while waiting or going:
            while waiting and len(going) < together:
                if going and sum(ends[number] for number in (*going, waiting[0])) > room:
                    break
                going.append(waiting.pop(0))
                begin((KEY, going[-1]), texts[going[-1]])
            progress("reference responses", len(texts) - len(waiting) - len(going), len(texts))
            requests = [TreeRequest((KEY, number), tuple(texts[number])) for number in going]
            for number, rows in zip(going, backend.score(requests), strict=True):
                text = texts[number]
                text.append(samplers[number].choose(rows.row(0), len(text)).token)
            for number in [n for n in going if texts[n][-1] in contracts[n].stop_tokens or len(texts[n]) == ends[n]]:
                going.remove(number)
                backend.release((KEY, number))
    finally:
        for number in going:
            backend.release((KEY, number))
    return [tuple(text[len(contract.prompt) :]) for text, contract in zip(texts, contracts)]


def _sampler(contract: Contract) -> CoupledSampler:
    sampling = contract.sampling
    return CoupledSampler(SamplingParameters(sampling.temperature, sampling.top_k, sampling.top_p), sampling.seed)

"""What the executors of targets and drafters share: samplers, cache updates and batches that isolate errors."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence

from dsdpmodels.base import (
    BackendError,
    DraftBackend,
    KeepsPrefixes,
    SharesPrefixes,
    SwapsPrefixes,
    TargetBackend,
)
from dsdproto.roles.work import (
    DraftWork,
    VerifyWork,
)
from dsdproto.sampling import CoupledSampler, SamplingParameters
from dsdproto.wire.messages import Sampling


class Samplers:
    """The coupled sampler of each session, made once. A ``backend`` may supply a faster ``sampler_class``."""

    def __init__(self, backend: object = None) -> None:
        self._class: type[CoupledSampler] = getattr(backend, "sampler_class", CoupledSampler)
        self._samplers: dict[Hashable, tuple[Sampling, int, CoupledSampler]] = {}

    def get(self, session: Hashable, sampling: Sampling, min_p: int | None = None) -> CoupledSampler:
        known = self._samplers.get(session)
        if known is None or known[:2] != (sampling, min_p or 0):
            parameters = SamplingParameters(sampling.temperature, sampling.top_k, sampling.top_p, min_p or 0)
            known = self._samplers[session] = (sampling, min_p or 0, self._class(parameters, sampling.seed))
        return known[2]

    def forget(self, session: Hashable) -> None:
        self._samplers.pop(session, None)

    def __len__(self) -> int:
        return len(self._samplers)


def update_cache(backend: TargetBackend | DraftBackend, work: VerifyWork | DraftWork) -> None:
    """Mark KV caches as idle, then release, rename and fork them, in that order."""
    if work.ended and isinstance(backend, SwapsPrefixes):
        for key in work.ended:
            backend.mark_idle(key)
    for key in work.release:
        backend.release(key)
    for old, new in work.adopt:
        assert isinstance(backend, KeepsPrefixes)
        backend.rename(old, new)
    for source, new, length in work.share:
        assert isinstance(backend, SharesPrefixes)
        backend.share(new, source, length)


def run_batch[Item, Answer](items: Sequence[Item], run: Callable[[Sequence[Item]], list[Answer]]) -> list[Answer | str]:
    """Return the results in order. If one item makes the backend reject the batch, run each item separately."""
    if not items:
        return []
    try:
        return list(run(items))
    except BackendError as error:
        if len(items) == 1:
            return [str(error)]
    return [run_batch([item], run)[0] for item in items]

"""Batched coupled sampling (SPEC.md, section 17) in torch integer arithmetic, on the logits' device.

The results are bit-identical to those of :class:`dsdproto.sampling.CoupledSampler`. It uses the Gumbel-max trick in
fixed point: the noise depends only on the seed, position and token, so drafters can predict the target's choice.
"""

from __future__ import annotations

import torch

from dsdproto.sampling import fixed
from dsdproto.sampling.parameters import Q16
from dsdproto.sampling.philox import DOMAIN_COUPLED, M0, M1, MASK32, ROUNDS, W0, W1

CHUNK = 1 << 22
"""Logits processed per chunk. About ten int64 tensors of this size are alive at once."""
EXCLUDED_SCORE = -(1 << 62)
"""The score of an excluded token."""


class BatchSampler:
    """A coupled sampler for rows of ``vocabulary`` logits on ``device``."""

    def __init__(self, vocabulary: int, device: torch.device | str = "cpu") -> None:
        tables = (fixed.LOG2_TABLE, fixed.TAIL_TABLE, fixed.EXP2_TABLE)
        self._log2, self._tail, self._exp2 = (torch.tensor(t, dtype=torch.int64, device=device) for t in tables)
        self._blocks = torch.arange((vocabulary + 3) // 4, dtype=torch.int64, device=device)
        self._ids = torch.arange(vocabulary, dtype=torch.int64, device=device)

    def choose(self, logits: torch.Tensor, terms: torch.Tensor, positions: torch.Tensor, cut: bool) -> torch.Tensor:
        """Return the sampled token of each row, int64 [R].

        :param logits: float32 [R, V]; -inf masks a token out.
        :param terms: int64 [R, 4 or 5] in a contract's units: temperature (above 0), top-k, top-p, the seed (as two's
            complement from 2^63 on), and optionally min-p.
        :param positions: int64 [R], the number of tokens before the sampled one.
        :param cut: whether any row has a top-k or a top-p.
        """
        step = max(1, CHUNK // logits.shape[1])
        rows = [slice(at, at + step) for at in range(0, len(logits), step)]
        return torch.cat([self._choose(logits[chunk], terms[chunk], positions[chunk], cut) for chunk in rows])

    def _choose(
        self, logits: torch.Tensor, params: torch.Tensor, positions: torch.Tensor, has_top_k_or_p: bool
    ) -> torch.Tensor:
        temperature, top_k, top_p, seed, *min_p = params.unbind(1)
        logit_gaps = self._logit_gaps(logits, temperature)
        excluded = logits == -torch.inf
        if min_p:
            excluded |= logit_gaps > self._min_p_cutoff(min_p[0])[:, None]
        if has_top_k_or_p:
            excluded = excluded | self._top_k_top_p_mask(logits, logit_gaps, excluded, top_k[:, None], top_p[:, None])
        score = (self._noise(self._words(seed, positions)) - logit_gaps).masked_fill(excluded, EXCLUDED_SCORE)
        best = score.amax(1, keepdim=True)
        return torch.where(score == best, self._ids, len(self._ids)).amin(1)  # ties go to the lowest id

    def _words(self, seed: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
        """Return [R, V] random words from Philox4x32-10 (S-RNG)."""
        c0 = self._blocks.expand(len(seed), -1)
        c1 = torch.full_like(c0, DOMAIN_COUPLED)
        c2, c3 = (half[:, None].expand_as(c0) for half in (positions & MASK32, positions >> 32))
        k0, k1 = (half[:, None] for half in (seed & MASK32, (seed >> 32) & MASK32))
        for _ in range(ROUNDS):
            (high0, low0), (high1, low1) = _product(M0, c0), _product(M1, c2)
            c0, c1, c2, c3 = high1 ^ c1 ^ k0, low1, high0 ^ c3 ^ k1, low0
            k0, k1 = (k0 + W0) & MASK32, (k1 + W1) & MASK32
        return torch.stack((c0, c1, c2, c3), 2).flatten(1)[:, : len(self._ids)]

    def _noise(self, words: torch.Tensor) -> torch.Tensor:
        """Vectorized :func:`dsdproto.sampling.fixed.noise_q24`."""
        odd = 2 * words + 1
        upper = words >= 1 << 31
        z = (1 << 33) - odd
        inner = (33 << 24) - self._log(torch.where(upper, z, odd))
        j = torch.where(upper, z >> 20, 0)
        low = self._tail[j]
        tail = inner - low - (((self._tail[(j + 1).clamp(max=fixed.SEGMENTS)] - low) * (z & 0xF_FFFF)) >> 20)
        return torch.where(upper, tail, (24 << 24) - self._log(torch.where(upper, fixed.ONE, inner)))

    def _log(self, n: torch.Tensor) -> torch.Tensor:
        """Vectorized :func:`dsdproto.sampling.fixed.log2_q24`."""
        exponent = torch.frexp(n.double()).exponent.long() - 1  # exact: n is below 2^53
        fraction = (n << (36 - exponent)) - (1 << 36)
        j, r = fraction >> 24, fraction & 0xFF_FFFF
        low = self._log2[j]
        return (exponent << 24) + low + (((self._log2[j + 1] - low) * r) >> 24)

    def _logit_gaps(self, logits: torch.Tensor, temperature: torch.Tensor) -> torch.Tensor:
        """Return how far each token's scaled logit is below the best one, in Q24 bits, [R, V]."""
        units = torch.floor(logits.double().clamp(-fixed.LOGIT_MAX, fixed.LOGIT_MAX) * fixed.ONE).long()
        below = units.amax(1, keepdim=True) - units
        factor = ((fixed.LOG2E_Q32 << 16) // temperature.clamp(min=1))[:, None]
        reach = (1 << 62) // factor
        return torch.where(
            below > reach, fixed.DROP_MAX, ((torch.minimum(below, reach) * factor) >> 32).clamp(max=fixed.DROP_MAX)
        )

    def _min_p_cutoff(self, min_p: torch.Tensor) -> torch.Tensor:
        """Return the min-p cutoff of each row, in bits below the best token, [R] (S-PAR-6)."""
        return torch.where(min_p > 0, (16 << 24) - self._log(min_p.clamp(min=1)), fixed.DROP_MAX)

    def _top_k_top_p_mask(
        self,
        logits: torch.Tensor,
        logit_gaps: torch.Tensor,
        excluded: torch.Tensor,
        top_k: torch.Tensor,
        top_p: torch.Tensor,
    ) -> torch.Tensor:
        """Return the mask of tokens that top-k or top-p excludes, [R, V] (S-SAMP-7)."""
        order = torch.sort(logits, dim=1, descending=True, stable=True).indices
        filtered = (top_k > 0) & (self._ids >= top_k)
        weights = self._weights(logit_gaps.gather(1, order)).masked_fill(filtered | excluded.gather(1, order), 0)
        total = weights.sum(1, keepdim=True)
        need = ((total >> 16) * top_p + (((total & 0xFFFF) * top_p) >> 16)).clamp(min=1)
        filtered |= (top_p < Q16) & (weights.cumsum(1) - weights >= need)
        return torch.zeros_like(excluded).scatter(1, order, filtered)

    def _weights(self, logit_gaps: torch.Tensor) -> torch.Tensor:
        """Vectorized :func:`dsdproto.sampling.fixed.weight_q40`."""
        j, r = (logit_gaps >> 12) & 0xFFF, logit_gaps & 0xFFF
        high = self._exp2[j]
        return ((high - (((high - self._exp2[j + 1]) * r) >> 12)) << fixed.WEIGHT_SHIFT) >> (logit_gaps >> 24).clamp(
            max=63
        )


def _product(a: int, b: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the (upper, lower) 32 bits of ``a * b``, for factors below 2^32. The product would overflow int64."""
    upper, lower = a * (b >> 16), a * (b & 0xFFFF)
    return (upper + (lower >> 16)) >> 16, (a * b) & MASK32

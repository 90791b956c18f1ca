"""The coupled sampler with a compiled inner loop (clauses S-RNG and S-SAMP).

NumPy needs milliseconds to draw the noise of a whole vocabulary. This kernel computes the same integers as
`dsdproto.sampling.fixed` and `philox`, in one pass.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache

import numpy as np
from llvmlite import ir

from dsdproto.sampling import CoupledSampler, fixed, philox

from .jit import LANES, Emitter, Library, f32, f32p, i64, i64p

i64x8 = ir.VectorType(i64, LANES)

NO_SCORE = -(1 << 62)
"""Marks an unused entry of the result."""
# The kernel holds the addresses of these tables.
_LOG2 = np.array(fixed.LOG2_TABLE, np.int64)
_TAIL = np.array(fixed.TAIL_TABLE, np.int64)


class CompiledSampler(CoupledSampler):
    """A faster `CoupledSampler` with identical results."""

    def _top_noisy(
        self, logits: np.ndarray, ids: np.ndarray | None, peak: float, position: int, width: int
    ) -> list[tuple[int, int]]:
        logits = np.ascontiguousarray(logits, np.float32)
        ids = None if ids is None else np.ascontiguousarray(ids, np.int64)
        best = np.array([(NO_SCORE, 0)] * min(width, len(logits)), np.int64)
        row = logits.ctypes.data, 0 if ids is None else ids.ctypes.data, len(logits)
        _kernel()(*row, fixed.logit_q24(peak), self._factor, self.seed, position, best.ctypes.data, len(best))
        return [(score, token) for score, token in best.tolist() if score != NO_SCORE]


@cache
def _kernel() -> Callable[..., None]:
    """Compile a function that fills `best` with (score, token) pairs, best first. `ids` is ascending, or null."""
    module = ir.Module("dsdp_sampler")
    e = Emitter(module, "sample", [f32p, i64p, i64, i64, i64, i64, i64, i64p, i64], public=True)
    logits, ids, count, peak, factor, seed, position, best, width = e.fn.args
    b = e.b
    end = b.shl(width, i64(1))
    max_difference = b.udiv(i64(1 << 62), factor)
    words = e.entry.alloca(i64, 4 * LANES)  # [4, LANES]: the random words of the blocks from `generated` on
    generated = e.var(i64(-1))
    seeds = e.splat(seed)
    positions = e.splat(position)
    with e.loop(i64(0), count) as index:
        logit = b.load(e.at(logits, index))
        difference = b.sub(peak, _logit_q24(b, logit))
        drop = b.lshr(b.mul(difference, factor), i64(32))
        drop = b.select(b.icmp_signed(">", difference, max_difference), i64(fixed.DROP_MAX), drop)
        noise_to_beat = b.add(b.load(e.at(best, end, -2)), drop)
        # Skipping tokens that no noise can save would cost more in mispredicted branches than it gains.
        with b.if_then(b.fcmp_ordered(">", logit, f32(-np.inf))):
            token = e.var(index)
            with b.if_then(b.icmp_unsigned("!=", ids, i64p(None))):
                e.set(token, b.load(e.at(ids, index)))
            block = b.lshr(e.get(token), i64(2))
            first_block = b.and_(block, i64(-LANES))
            with b.if_then(b.icmp_signed("!=", first_block, e.get(generated))):
                e.set(generated, first_block)
                blocks = b.add(e.splat(first_block), i64x8(list(range(LANES))))
                for number, vector in enumerate(_philox(b, seeds, positions, blocks)):
                    e.store8(vector, e.at(words, number * LANES))
            word_index = b.and_(e.get(token), i64(3))
            word = b.load(e.at(words, b.mul(word_index, i64(LANES)), b.sub(block, first_block)))
            # A word with n leading ones has less than n + 1 bits of noise.
            ones = _leading_zeros(b, b.not_(b.shl(word, i64(32))))
            with b.if_then(b.icmp_signed(">=", ones, b.ashr(noise_to_beat, i64(24))), likely=False):
                _insert(e, best, end, b.sub(_noise_q24(e, word), drop), e.get(token))
    e.finish()
    return Library(module).function("sample")


def _insert(e: Emitter, best: ir.Value, end: ir.Value, score: ir.Value, token: ir.Value) -> None:
    """Insert a pair behind all with at least its score, and discard the last pair."""
    b = e.b
    carried = e.var(score), e.var(token)
    with e.loop(i64(0), end, 2) as index, b.if_then(b.icmp_signed(">", score, b.load(e.at(best, index)))):
        for offset, variable in enumerate(carried):
            displaced = b.load(e.at(best, index, offset))
            b.store(e.get(variable), e.at(best, index, offset))
            e.set(variable, displaced)


def _philox(b: ir.IRBuilder, seed: ir.Value, position: ir.Value, block: ir.Value) -> Sequence[ir.Value]:
    """Return the four words of each block. All values are i64x8."""

    def low(value: ir.Value) -> ir.Value:
        return b.and_(value, i64x8(philox.MASK32))

    def high(value: ir.Value) -> ir.Value:
        return b.lshr(value, i64x8(32))

    words = block, i64x8(philox.DOMAIN_COUPLED), low(position), high(position)
    for number in range(philox.ROUNDS):
        k0 = low(b.add(seed, i64x8(number * philox.W0)))
        k1 = low(b.add(high(seed), i64x8(number * philox.W1)))
        p0 = b.mul(words[0], i64x8(philox.M0))
        p1 = b.mul(words[2], i64x8(philox.M1))
        words = b.xor(high(p1), b.xor(words[1], k0)), low(p1), b.xor(high(p0), b.xor(words[3], k1)), low(p0)
    return words


def _logit_q24(b: ir.IRBuilder, logit: ir.Value) -> ir.Value:
    for within, limit in (("<", f32(fixed.LOGIT_MAX)), (">", f32(-fixed.LOGIT_MAX))):
        logit = b.select(b.fcmp_ordered(within, logit, limit), logit, limit)
    scaled = b.fmul(logit, f32(fixed.ONE))
    truncated = b.fptosi(scaled, i64)
    return b.sub(truncated, b.zext(b.fcmp_ordered(">", b.sitofp(truncated, f32), scaled), i64))


def _noise_q24(e: Emitter, word: ir.Value) -> ir.Value:
    b = e.b
    odd = b.add(b.shl(word, i64(1)), i64(1))
    noise = e.var(i64(0))
    with b.if_else(b.icmp_signed("<", word, i64(1 << 31))) as (lower_half, upper_half):
        with lower_half:
            inner = b.sub(i64(33 << 24), _log2_q24(e, odd))
            e.set(noise, b.sub(i64(24 << 24), _log2_q24(e, inner)))
        with upper_half:
            z = b.sub(i64(1 << 33), odd)
            e.set(noise, b.sub(i64(33 << 24), b.add(_log2_q24(e, z), _interpolate(e, _TAIL, z, 20))))
    return e.get(noise)


def _log2_q24(e: Emitter, n: ir.Value) -> ir.Value:
    b = e.b
    exponent = b.sub(i64(63), _leading_zeros(b, n))
    fraction = b.sub(b.shl(n, b.sub(i64(36), exponent)), i64(1 << 36))
    return b.add(b.shl(exponent, i64(24)), _interpolate(e, _LOG2, fraction, 24))


def _interpolate(e: Emitter, table: np.ndarray, x: ir.Value, fraction_bits: int) -> ir.Value:
    b = e.b
    entry = e.at(b.inttoptr(i64(table.ctypes.data), i64p), b.lshr(x, i64(fraction_bits)))
    step = b.sub(b.load(e.at(entry, 1)), b.load(entry))
    fraction = b.and_(x, i64((1 << fraction_bits) - 1))
    return b.add(b.load(entry), b.ashr(b.mul(step, fraction), i64(fraction_bits)))


def _leading_zeros(b: ir.IRBuilder, nonzero: ir.Value) -> ir.Value:
    return b.ctlz(nonzero, ir.IntType(1)(1))

"""A second implementation of the sampling and TM-1 sections, straight from the text of SPEC.md.

Slow and plain, in unbounded integers, sharing no code with `dsdproto`: it produces the test vectors, so that
these check the fast code instead of repeating it. A test compares the tables with 50-digit decimals.
"""

from __future__ import annotations

from collections.abc import Iterable
from decimal import ROUND_FLOOR, Decimal, localcontext
from functools import cache, lru_cache
from hashlib import sha256
from math import log, log1p, log2
from struct import pack, unpack

M32 = 2**32 - 1


def nearest(x: Decimal | float) -> int:
    return int((Decimal(x) + Decimal("0.5")).to_integral_value(rounding=ROUND_FLOOR))


@cache
def tables() -> tuple[list[int], list[int], list[int]]:
    log_table = [nearest(2**24 * log2(1 + j / 4096)) for j in range(4097)]
    tail_table = [nearest(2**24 * log2(1 / log(2)))]
    for j in range(1, 4097):
        t = j / 8192
        tail_table.append(nearest(2**24 * log2(-log1p(-t) / log(2) / t)))
    exp_table = [nearest(2**32 * 2 ** (-j / 4096)) for j in range(4097)]
    return log_table, tail_table, exp_table


@cache
def log2_e_q32() -> int:
    with localcontext() as context:
        context.prec = 50
        return int(2**32 / Decimal(2).ln())


def philox(counter: list[int], key: list[int]) -> list[int]:
    x, k = list(counter), list(key)
    for _ in range(10):
        a, b = 0xD2511F53 * x[0], 0xCD9E8D57 * x[2]
        x = [b // 2**32 ^ x[1] ^ k[0], b % 2**32, a // 2**32 ^ x[3] ^ k[1], a % 2**32]
        k = [(k[0] + 0x9E3779B9) % 2**32, (k[1] + 0xBB67AE85) % 2**32]
    return x


@lru_cache(4096)
def stream(seed: int, domain: int, position: int, block: int) -> list[int]:
    return philox([block, domain, position & M32, position >> 32], [seed & M32, seed >> 32])


def log2_q24(n: int) -> int:
    table = tables()[0]
    e = n.bit_length() - 1
    fraction = n * 2 ** (36 - e) - 2**36
    j, r = divmod(fraction, 2**24)
    return e * 2**24 + table[j] + (table[j + 1] - table[j]) * r // 2**24


def noise(word: int) -> int:
    odd = 2 * word + 1
    if word < 2**31:
        return 24 * 2**24 - log2_q24(33 * 2**24 - log2_q24(odd))
    z = 2**33 - odd
    table = tables()[1]
    j, r = divmod(z, 2**20)
    return 33 * 2**24 - log2_q24(z) - (table[j] + (table[j + 1] - table[j]) * r // 2**20)


def float_of(bits: int) -> float:
    return unpack(">f", pack(">I", bits))[0]


def fixed_logit(bits: int) -> int:
    """floor(2^24 x), saturated at 2^28, from the bits of a float32 by integers alone."""
    sign, exponent, fraction = bits >> 31, bits >> 23 & 0xFF, bits & 0x7FFFFF
    assert not (exponent == 255 and fraction), "NaN"
    limit = 2**52
    if exponent == 255:
        value = limit
    else:
        mantissa = fraction + (2**23 if exponent else 0)
        shift = max(exponent, 1) - 150 + 24
        if shift >= 0:
            value = min(mantissa << shift, limit)
        else:
            whole, rest = divmod(mantissa, 2**-shift)
            value = whole + (1 if sign and rest else 0)
    return -min(value, limit) if sign else min(value, limit)


def weight(drop: int) -> int:
    table = tables()[2]
    j, r = divmod(drop % 2**24, 2**12)
    return (table[j] - (table[j] - table[j + 1]) * r // 2**12) * 2**8 // 2 ** (drop // 2**24)


def choose(bits: dict[int, int], parameters: dict[str, int], seed: int, position: int) -> dict:
    """bits: float32 bits by token id. Returns the token, the margin and every intermediate."""
    live = {token: b for token, b in bits.items() if b != 0xFF800000}
    order = sorted(live, key=lambda token: (-float_of(live[token]), token))
    fixed = {token: fixed_logit(live[token]) for token in order}
    if parameters["temperature"] == 0:
        gap = min(fixed[order[0]] - fixed[order[1]], M32) if len(order) > 1 else M32
        return {"token": order[0], "margin": gap, "candidates": order}
    factor = log2_e_q32() * 2**16 // parameters["temperature"]
    if parameters.get("min_p"):
        most = 16 * 2**24 - log2_q24(parameters["min_p"])
        order = [t for t in order if min((fixed[order[0]] - fixed[t]) * factor // 2**32, 64 * 2**24) <= most]
    if parameters["top_k"]:
        order = order[: parameters["top_k"]]
    drops = {token: min((fixed[order[0]] - fixed[token]) * factor // 2**32, 64 * 2**24) for token in order}
    weights = {token: weight(drops[token]) for token in order}
    if parameters["top_p"] < 65536:
        need, mass, kept = max(sum(weights.values()) * parameters["top_p"] // 2**16, 1), 0, []
        for token in order:
            kept.append(token)
            mass += weights[token]
            if mass >= need:
                break
        order = kept
    noises = {token: noise(stream(seed, 1, position, token // 4)[token % 4]) for token in order}
    scores = {token: noises[token] - drops[token] for token in order}
    best = sorted(order, key=lambda token: (-scores[token], token))
    return {
        "token": best[0],
        "margin": scores[best[0]] - scores[best[1]] if len(best) > 1 else M32,
        "candidates": order,
        "factor": factor,
        "drops": [drops[token] for token in order],
        "weights": [weights[token] for token in order],
        "noise": [noises[token] for token in order],
        "scores": [scores[token] for token in order],
    }


def adjusted(bits: dict[int, int], asked: dict, prompt: list[int], stream: list[int]) -> dict[int, int]:
    """The row after bias and penalties (S-PAR-5), float32 bits by token id; ``asked``: by the names of section 11.7."""
    text = prompt + stream
    latest = set(text[-asked.get("window", len(text)) :])
    bias = dict(zip(asked.get("bias_tokens", []), asked.get("bias_values", []), strict=True))
    repetition = asked.get("repetition", 65536)
    frequency, presence = asked.get("frequency", 131072) - 131072, asked.get("presence", 131072) - 131072
    out = {}
    for token, b in bits.items():
        added, repeated, often = bias.get(token, 6553600) - 6553600, token in latest, stream.count(token)
        out[token] = b
        if b == 0xFF800000 or not (added or (repeated and repetition != 65536) or (often and (frequency or presence))):
            continue
        u = fixed_logit(b) + added * 2**8
        if repeated:
            u = u * 2**16 // repetition if u > 0 else u * repetition // 2**16
        if often:
            u -= (often * frequency + presence) * 2**8
        u = min(max(u, -(2**52)), 2**52)
        out[token] = unpack(">I", pack(">f", u / 2**24))[0]
    return out


def logprob(bits: dict[int, int], size: int, token: int, count: int) -> tuple[int, list[tuple[int, int]]]:
    """Cost of a token, and the ``count`` that rank first with theirs (S-SAMP-15). What has no bits is taken out."""
    fixed = {v: fixed_logit(b) for v, b in bits.items() if b != 0xFF800000}
    peak = max(fixed.values())
    drops = {v: (peak - f) * log2_e_q32() // 2**32 for v, f in fixed.items()}
    total = sum(weight(min(drop, 64 * 2**24)) for drop in drops.values())
    e = total.bit_length() - 1
    behind = log2_q24(total // 2 ** (e - 35)) + (e - 75) * 2**24

    def cost(v: int) -> int:
        return min((drops.get(v, 2**36) + behind + 2**11) // 2**12, 2**24 - 1)

    order = sorted(fixed, key=lambda v: (-float_of(bits[v]), v))
    order += [v for v in range(min(size, count + len(fixed))) if v not in fixed]
    return cost(token), [(v, cost(v)) for v in order[:count]]


def legal(table: bytes, vocabulary: int, stops: list[int], stream: list[int]) -> list[int]:
    """Tokens that may follow a stream by a grammar of ``table/1`` (S-PAR-7, S-PAR-4)."""
    return legal_among(table, range(vocabulary), stops, stream)


def legal_among(table: bytes, tokens: Iterable[int], stops: list[int], stream: list[int]) -> list[int]:
    """Return the ``tokens`` that :func:`legal` would list."""
    state = 0
    for token in stream:
        state = table[5 * state + 1 + token % 4]
    first = table[5 * state]
    return [v for v in tokens if (first & 16 if v in stops else first >> v % 4 & 1)]


def constrained(bits: dict[int, int], allowed: list[int]) -> dict[int, int]:
    """The row that a grammar leaves of one (S-PAR-4): tokens that are not named have minus infinity."""
    kept = {token: b for token, b in bits.items() if token in set(allowed) and b != 0xFF800000}
    return kept or dict.fromkeys(allowed, 0)


def context_of(tokens: list[int]) -> int:
    c = 0x243F6A8885A308D3
    for token in tokens:
        c = context_after(c, token)
    return c


def context_after(c: int, token: int) -> int:
    c = (c ^ token) * 0x9E3779B97F4A7C15 % 2**64
    return c ^ (c >> 32)


def state_names(profile: bytes, layout: str, scope: bytes, tokens: list[int]) -> list[bytes]:
    """Of the full blocks of a prefix (ST-14)."""
    name = sha256(b"dsdp-state-1" + profile + sha256(layout.encode()).digest() + scope).digest()
    names = []
    for at in range(0, len(tokens) - 63, 64):
        name = state_name(name, tokens[at : at + 64])
        names.append(name)
    return names


def state_name(before: bytes, tokens: list[int]) -> bytes:
    """Of a block, from the name of the one before it."""
    return sha256(before + b"".join(pack(">I", token) for token in tokens)).digest()


def tm1_state(context: int) -> bytes:
    """What the layout `tm-1` has of a position whose token led to this context (ST-15)."""
    values = [context]
    for step in range(1, 8):
        values.append(context_after(values[-1], step))
    return pack(">8Q", *values)


def tm1_layer(layer: int, context: int, token: int) -> int:
    """The row that enters a layer for a token behind a context, or leaves the last one (S-TM1-6)."""
    return context_after(context, token) if layer == 16 else token ^ (context_after(context, layer) if layer else 0)


def tm1_row(model: dict[str, int], context: int) -> dict[int, float]:
    row = stream(model["s"], 17, context, model["d"])
    if model["a"] == 65536 or row[3] % 65536 < model["a"]:
        row = stream(model["s"], 16, context, 0)
    first = 4 + 4 * (row[0] * (model["v"] // 4 - 1) // 2**32)
    out = {first + j: (row[1] >> 8 * j & 0xFF) / 16 for j in range(4)}
    if row[2] % 65536 < model["e"]:
        out[0] = 24.0
    return out


def chain(contract: bytes, tokens: list[int]) -> list[bytes]:
    digests = [sha256(contract).digest()]
    for token in tokens:
        digests.append(sha256(digests[-1] + token.to_bytes(4, "big")).digest())
    return digests

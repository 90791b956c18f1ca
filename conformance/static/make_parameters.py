"""Generates the test vectors for sampling parameters (sections 11.7, 17.8): bias, penalties, min-p and grammars. `ref`
computes the expected results. Values are in 1/65536; a bias is offset by 100, frequency and presence by 2."""

from __future__ import annotations

from collections.abc import Sequence
from struct import pack, unpack
from typing import Any

from conformance import reference as ref
from conformance.static.make_sampling import PLAIN, rows
from conformance.static.sessions import Terms as SampleContract
from conformance.static.vectors import Vector, compute, vector
from conformance.static.vectors import numbers as to_json
from conformance.static.wirebytes import array, bstr, fields, token_string, tstr, uint

TABLE = bytes.fromhex("07000100001a000000021000000000")
"""The grammar table of the example in S-PAR-7."""
EXAMPLE = {
    "bias_tokens": [44, 53],
    "bias_values": [6553600 - 8 * 65536, 6553600 - 15 * 65536],
    "repetition": 262144,
    "presence": 262144,
    "min_p": 3277,
}
# Parameter names in the order of their map keys, which start at 1.
KEYS = [
    *("engine", "kind", "grammar", "bias_tokens", "bias_values"),
    *("repetition", "window", "frequency", "presence", "min_p"),
]
ParameterMap = dict[str, Any]


def encoded(asked: ParameterMap) -> bytes:
    """Encode a parameter map without using the reference codec."""
    return fields([(key, _value(name, asked[name])) for key, name in enumerate(KEYS, 1) if name in asked])


def _value(name: str, value: Any) -> bytes:
    match name:
        case "engine":
            return tstr(value)
        case "grammar":
            return bstr(value)
        case "bias_tokens":
            return bstr(token_string(value))
        case "bias_values":
            return array(*map(uint, value))
    return uint(value)


def contract(parameters: bytes, **changes: Any) -> dict[str, Any]:
    return to_json({**SampleContract().values, **changes, "parameters": parameters})


# ---------------------------------------------------------------- the map


def maps() -> list[Vector]:
    """Return vectors for parsing the parameter map: valid maps, unknown keys and invalid maps."""
    grammar = {"engine": "table/1", "kind": 0, "grammar": TABLE}
    valid: dict[str, ParameterMap] = {
        "empty": {},
        "grammar": grammar,
        "all": {**grammar, **EXAMPLE, "window": 64, "frequency": 0},
        "least": {"repetition": 16384, "window": 1, "frequency": 0, "presence": 0, "min_p": 1},
        "most": {"repetition": 262144, "window": 2**32 - 1, "frequency": 262144, "presence": 262144, "min_p": 65536},
        "bias-at-its-bounds": {"bias_tokens": [0, 4095], "bias_values": [0, 13107200]},
    }
    out = []
    for name, params in valid.items():
        request = compute("parameters", contract=contract(encoded(params)))
        title, answer = f"the map: {name.replace('-', ' ')}", {"parameters": to_json(params)}
        out.append(vector(f"parameters/map-{name}", title, "S-PAR-1", request, ok=answer))
    unknown = {"odd": 11, "even": 12, "private-odd": 65}
    for name, key in unknown.items():
        data = fields([(10, uint(7)), (key, uint(1))])
        title = f"an unknown key ({name.replace('-', ' ')}) is refused by who applies the rest"
        error = ("session", "PARAMETERS_UNSUPPORTED")
        out.append(vector(f"parameters/key-{name}", title, "S-PAR-1", _parse_request(data), error=error))
    invalid: dict[str, tuple[str, bytes]] = {
        "no-map": ("a number", uint(7)),
        "cut": ("a map that ends too early", encoded(grammar)[:-1]),
        "more-behind": ("bytes behind the map", encoded(grammar) + b"\x00"),
        "keys-descend": ("keys that do not ascend", fields([(7, uint(5)), (6, uint(65536))])),
        "grammar-alone": ("a grammar without an engine", encoded({"kind": 0, "grammar": TABLE})),
        "engine-alone": ("an engine without a grammar", encoded({"engine": "table/1"})),
        "fewer-values": ("two tokens with one bias", encoded({"bias_tokens": [1, 2], "bias_values": [5]})),
        "tokens-alone": ("tokens without a bias", encoded({"bias_tokens": [1]})),
        "tokens-descend": ("biased tokens that do not ascend", encoded({"bias_tokens": [2, 1], "bias_values": [5, 5]})),
        "token-beyond": ("a bias beyond the vocabulary", encoded({"bias_tokens": [4096], "bias_values": [5]})),
        "bias-beyond": ("a bias above its bound", encoded({"bias_tokens": [1], "bias_values": [13107201]})),
        "repetition-below": ("`repetition` below its bound", encoded({"repetition": 16383})),
        "repetition-above": ("`repetition` above its bound", encoded({"repetition": 262145})),
        "frequency-above": ("`frequency` above its bound", encoded({"frequency": 262145})),
        "min-p-0": ("`min_p` 0", encoded({"min_p": 0})),
        "window-0": ("`window` 0", encoded({"window": 0})),
    }
    error = ("session", "CONTRACT_INVALID")
    for name, (what, data) in invalid.items():
        out.append(
            vector(f"parameters/refused-{name}", f"refused: {what}", "S-PAR-1", _parse_request(data), error=error)
        )
    request = compute("parameters", contract=contract(encoded(grammar), stop_tokens=[]))
    out.append(vector("parameters/no-stop-token", "a grammar without a stop token", "S-PAR-4", request, error=error))
    return out


def _parse_request(data: bytes) -> dict[str, Any]:
    return compute("parameters", contract=contract(data))


# ---------------------------------------------------------------- rows


def adjustment_vectors() -> list[Vector]:
    variants: dict[str, ParameterMap] = {
        "bias": {"bias_tokens": [0, 2, 3], "bias_values": [6553600 + 98304, 0, 13107200]},
        "repetition": {"repetition": 72090},
        "repetition-below-1": {"repetition": 52429},
        "repetition-most": {"repetition": 262144},
        "window": {"repetition": 85197, "window": 2},
        "frequency": {"frequency": 131072 + 16384},
        "frequency-negative": {"frequency": 0},
        "presence": {"presence": 131072 + 98304},
        "all": {"bias_tokens": [3], "bias_values": [6553600 - 16384], "repetition": 72090, "frequency": 147456,
                "presence": 229376},
        "neutral": {"bias_tokens": [1], "bias_values": [6553600], "repetition": 65536, "frequency": 131072,
                    "presence": 131072},
    }  # fmt: skip
    texts = {"example": ([1, 2], [4, 4]), "no-stream": ([0, 1, 4, 4], []), "long": ([5, 2, 6], [1, 0, 3, 3, 1, 4, 3])}
    out = []
    for row_name in ("example", "ties", "huge", "tiny", "masked", "flat"):
        bits = {token: int(b, 16) for token, b in list(rows()[row_name].items())[:40]}
        for name, params in variants.items():
            for text_name, (prompt, stream) in texts.items():
                if text_name != "long" and row_name != "example":
                    continue
                request = compute("adjust", row=_pairs(bits), parameters=params, prompt=prompt, stream=stream)
                answer = {"row": _pairs(ref.adjusted(bits, params, prompt, stream))}
                title = f"a row ({row_name}) after {name.replace('-', ' ')}, text {text_name.replace('-', ' ')}"
                case = f"parameters/row-{row_name}-{name}-{text_name}"
                out.append(vector(case, title, "S-PAR-5 S-PAR-2", request, ok=answer))
    return out


def _pairs(bits: dict[int, int]) -> list[list[Any]]:
    return [[token, f"{b:08x}"] for token, b in bits.items()]


def min_p_vectors() -> list[Vector]:
    """Return vectors for min-p combined with temperature, top-k and top-p."""
    temperatures = {"plain": PLAIN, "warm": {**PLAIN, "temperature": 52429}, "greedy": {**PLAIN, "temperature": 0}}
    samplings = {**temperatures, "top-k": {**PLAIN, "top_k": 3}, "top-p": {**PLAIN, "top_p": 32768}}
    out = []
    for row_name in ("example", "spread", "wide", "ties", "sparse", "huge"):
        bits = {token: int(b, 16) for token, b in rows()[row_name].items()}
        for number, (name, sampling) in enumerate(samplings.items()):
            for min_p in (1, 3277, 32768, 65536):
                seed, position = 7, 100 * min_p + number
                result = ref.choose(bits, {**sampling, "min_p": min_p}, seed, position)
                request = compute(
                    "choose_min_p", row=_pairs(bits), **sampling, min_p=min_p, seed=seed, position=position
                )
                answer = {"token": result["token"], "margin": result["margin"]}
                title = f"min-p {min_p}/65536 of a row ({row_name}), {name}"
                case = f"parameters/min-p-{row_name}-{name}-{min_p}"
                out.append(vector(case, title, "S-PAR-6", request, ok=answer))
    return out


# ---------------------------------------------------------------- grammars


def masks() -> list[Vector]:
    streams = {"start": [], "stay": [4, 6], "on": [13], "back": [13, 53], "last": [13, 55], "far": [8, 13, 5, 6, 9, 7]}
    out = []
    for name, stream in streams.items():
        for stops in ([0], [0, 1, 2, 3], [63]):
            params = {"table": TABLE, "vocabulary_size": 64, "stop_tokens": stops, "stream": stream}
            answer = {"tokens": ref.legal(TABLE, 64, stops, stream)}
            title = f"what may follow a stream ({name}) by a table, {len(stops)} stop tokens"
            case = f"parameters/legal-{name}-{'-'.join(map(str, stops))}"
            out.append(vector(case, title, "S-PAR-7 S-PAR-4", compute("legal", **params), ok=answer))
    invalid = {
        "empty": b"",
        "cut": TABLE[:-1],
        "too-many-states": b"\x01\x00\x00\x00\x00" * 52,
        "dead-state": b"\x00" * 5,
        "unknown-bit": b"\x21\x00\x00\x00\x00",
        "unknown-state": b"\x01\x01\x00\x00\x00",
        "unknown-state-unused": b"\x01\x00\x00\x00\x01",
    }
    for name, table in invalid.items():
        request = compute("legal", table=table, vocabulary_size=64, stop_tokens=[0], stream=[])
        error = ("session", "GRAMMAR_INVALID")
        title = f"a table that is none: {name.replace('-', ' ')}"
        out.append(vector(f"parameters/table-{name}", title, "S-PAR-7 S-PAR-8", request, error=error))
    return out


def streams() -> list[Vector]:
    """Return vectors for whole TM-1 streams, which test grammar, penalties, their order and sampling together."""
    grammar = {"engine": "table/1", "kind": 0, "grammar": TABLE}
    variants = {"grammar": grammar, "penalties": EXAMPLE, "both": {**grammar, **EXAMPLE}}
    variants["window"] = {"repetition": 131072, "window": 5, "frequency": 150000}
    out = []
    for name, params in variants.items():
        for temperature in (0, 98304):
            for seed in (42, 43):
                size = 64
                contract_fields = {
                    **SampleContract().values,
                    "vocabulary_size": size,
                    "model": f"tm-1:v={size},s=7",
                    "max_tokens": 24,
                }
                contract_fields["vocabulary_digest"] = bytes(range(32))
                contract_fields["sampling"] = {
                    "method": 0,
                    "temperature": temperature,
                    "top_k": 0,
                    "top_p": 65536,
                    "seed": seed,
                }
                tokens = decode_reference(size, [11, 22, 33], temperature, seed, params, 24)
                request = compute("stream", contract=to_json({**contract_fields, "parameters": encoded(params)}))
                title = f"a stream with {name}, temperature {temperature}, seed {seed}"
                case = f"parameters/stream-{name}-{temperature}-{seed}"
                out.append(vector(case, title, "S-PAR-2 S-PAR-4", request, ok={"tokens": tokens}))
    return [*out, bias_decides()]


def bias_decides() -> Vector:
    """Return a vector whose grammar masks the whole row, so that all legal tokens tie and the bias decides."""
    size, prompt = 64, [11, 22, 33]
    row = ref.tm1_row({"v": size, "s": 7, "e": 0, "a": 65536, "d": 0}, ref.context_of(prompt))
    end = next(token for token in row if token % 4 == 1)
    biased = next(token for token in range(61, 0, -4) if token != end)
    table = {"engine": "table/1", "kind": 0, "grammar": b"\x02\x00\x00\x00\x00"}
    params = {**table, "bias_tokens": [biased], "bias_values": [6553600 + 65536]}
    tokens = decode_reference(size, prompt, 0, 42, params, 1, [end])
    if tokens != [biased]:
        raise ValueError("cannot build the test vector: the token with the logit bias was not the one sampled")
    contract_fields = {
        **SampleContract().values,
        "vocabulary_size": size,
        "model": f"tm-1:v={size},s=7",
        "max_tokens": 1,
    }
    contract_fields |= {"vocabulary_digest": bytes(range(32)), "stop_tokens": [end]}
    contract_fields["sampling"] = {"method": 0, "temperature": 0, "top_k": 0, "top_p": 65536, "seed": 42}
    request = compute("stream", contract=to_json({**contract_fields, "parameters": encoded(params)}))
    title = "a grammar leaves none of the row's tokens: the legal ones get 0, then their bias"
    return vector("parameters/stream-bias-decides", title, "S-PAR-2 S-PAR-4", request, ok={"tokens": tokens})


def decode_reference(
    size: int, prompt: list[int], heat: int, seed: int, asked: ParameterMap, most: int, stops: Sequence[int] = (0,)
) -> list[int]:
    """Return up to ``most`` tokens decoded by the target without drafts, ending at a stop token."""
    model = {"v": size, "s": 7, "e": 0, "a": 65536, "d": 0}
    stream: list[int] = []
    while len(stream) < most and not (stream and stream[-1] in stops):
        row = ref.tm1_row(model, ref.context_of(prompt + stream))
        bits = {token: unpack(">I", pack(">f", logit))[0] for token, logit in row.items()}
        if "grammar" in asked:
            bits = ref.constrained(bits, ref.legal(asked["grammar"], size, list(stops), stream))
        bits = ref.adjusted(bits, asked, prompt, stream)
        sampling = {**PLAIN, "temperature": heat, "min_p": asked.get("min_p", 0)}
        stream.append(ref.choose(bits, sampling, seed, len(prompt) + len(stream))["token"])
    return stream


def logprobs() -> list[Vector]:
    """Return vectors for the log probability of a token under the target."""
    out = []
    for row_name in ("example", "spread", "wide", "ties", "sparse", "huge", "tiny", "masked", "flat"):
        bits = {token: int(b, 16) for token, b in list(rows()[row_name].items())[:40]}
        size = max(bits) + 2
        for token, count in ((min(bits), 0), (max(bits), 3), (size - 1, 20)):
            params = {"row": _pairs(bits), "vocabulary_size": size, "token": token, "count": count}
            cost, likeliest = ref.logprob(bits, size, token, count)
            answer = {"cost": cost, "likeliest": [list(pair) for pair in likeliest]}
            title = f"how likely token {token} is by a row ({row_name}), and the {count} likeliest"
            case = f"parameters/logprob-{row_name}-{count}"
            # Before revision 2 of the clause, no cost was more than 64 bits above the lowest.
            far = max([cost, *(each for _, each in likeliest)]) >= 64 << 12
            version: dict[str, Any] = {"revision": 2, "since": "draft-11"} if far else {}
            out.append(vector(case, title, "S-SAMP-15", compute("logprob", **params), ok=answer, **version))
    logits = (0.0, -60.0, -1000.25, -2839.0, -2840.0)
    bits = {token: unpack(">I", pack(">f", logit))[0] for token, logit in enumerate(logits)}
    cost, likeliest = ref.logprob(bits, len(bits), 1, len(bits))
    request = compute("logprob", row=_pairs(bits), vocabulary_size=len(bits), token=1, count=len(bits))
    answer = {"cost": cost, "likeliest": [list(pair) for pair in likeliest]}
    title = "unlikely tokens keep their own costs, up to the most that three bytes hold"
    return [*out, vector("parameters/logprob-far", title, "S-SAMP-15", request, ok=answer, since="draft-11")]


def make() -> list[Vector]:
    return maps() + adjustment_vectors() + min_p_vectors() + masks() + streams() + logprobs()

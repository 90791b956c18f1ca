"""Generates the vectors for KV cache transfer (sections 14.4 to 14.6): block names, blocks of the test model TM-1, and
the checks of the receiver, which gets the blocks' digests and then their data, up to its credit in bytes."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from conformance import reference as ref
from conformance.static.vectors import Vector, compute, vector
from conformance.static.vectors import numbers as to_json

# KV cache layouts of the test model and of a transformer.
TM1, KV1 = "layout=tm-1\n", "layout=kv-1\nelement=f32le\nlayers=30\nheads=3\ndim=64\nhidden=576\n"
PROFILE = sha256(b"weights=none\ndtype=integers\nkernels=tm-1 tm-1:v=4096,s=7\nthreads=any\n").digest()
SCOPE = bytes(range(32))
REFUSED = ("session", "STATE_INVALID")
BLOCK_BYTES = 100
BLOCKS = [bytes([65 + n]) * BLOCK_BYTES for n in range(3)]
Step = dict[str, Any]


def make() -> list[Vector]:
    return names() + blocks() + receiver_vectors()


def names() -> list[Vector]:
    token_ids = [token * 7 % 4096 for token in range(400)]
    given = {
        "example": (PROFILE, TM1, SCOPE, list(range(1, 129))),
        "another-layout": (PROFILE, KV1, SCOPE, token_ids[:64]),
        "another-profile": (bytes(32), TM1, SCOPE, token_ids[:64]),
        "another-scope": (PROFILE, TM1, bytes(32), token_ids[:64]),
        "one-token-else": (PROFILE, TM1, SCOPE, [*token_ids[:100], 1, *token_ids[101:192]]),
        "highest-tokens": (PROFILE, TM1, SCOPE, [2**24 - 1] * 64),
        **{f"prefix-of-{n}": (PROFILE, TM1, SCOPE, token_ids[:n]) for n in (0, 63, 64, 127, 128, 129, 400)},
    }
    out = []
    for tag, (profile, layout, scope, tokens) in given.items():
        request = compute("state_names", profile=profile, layout=layout, scope=scope, tokens=tokens)
        found = [name.hex() for name in ref.state_names(profile, layout, scope, tokens)]
        title = f"names of blocks: {tag.replace('-', ' ')}"
        clauses = "ST-14 ST-9" if tag == "another-scope" else "ST-14"
        out.append(vector(f"state/names-{tag}", title, clauses, request, ok={"names": found}))
    return out


def blocks() -> list[Vector]:
    out = []
    for tag, tokens in {
        "example": list(range(1, 129)),
        "rest-left-out": [5] * 130,
        "none-full": [5] * 63,
    }.items():
        rows = [ref.tm1_state(ref.context_of(tokens[: n + 1])) for n in range(len(tokens))]
        found = [sha256(b"".join(rows[at : at + 64])).hexdigest() for at in range(0, len(rows) - 63, 64)]
        title = f"digests of the blocks of TM-1: {tag.replace('-', ' ')}"
        request = compute("tm1_state", tokens=tokens)
        out.append(vector(f"state/tm1-{tag}", title, "ST-15 S-TM1-2", request, ok={"digests": found}))
    return out


# ---------------------------------------------------------------- checks by the receiver


def digests_step(*digests: bytes) -> Step:
    return {"held": to_json({"digests": b"".join(digests)})}


def data_step(offset: int, data: bytes) -> Step:
    return {"part": to_json({"offset": offset, "data": data})}


def receiver_vectors() -> list[Vector]:
    a, b, c = BLOCKS
    all_digests = digests_step(*[sha256(block).digest() for block in BLOCKS])
    without_b = digests_step(sha256(a).digest(), bytes(32), sha256(c).digest())
    unaligned_chunks = [data_step(0, a[:70]), data_step(70, a[70:] + b[:1]), data_step(101, b[1:] + c)]
    # By vector name: clauses, steps, and the numbers of the blocks that each data step completes.
    good: dict[str, tuple[str, list[Step], list[list[int]]]] = {
        "one-part-each": (
            "ST-7",
            [all_digests, data_step(0, a), data_step(100, b), data_step(200, c)],
            [[1], [2], [3]],
        ),
        "cut-anywhere": ("ST-7", [all_digests, *unaligned_chunks], [[], [1], [2, 3]]),
        "all-at-once": ("ST-7", [all_digests, data_step(0, a + b + c)], [[1, 2, 3]]),
        "absent-ones-left-out": ("ST-7", [without_b, data_step(0, a), data_step(100, c)], [[1], [3]]),
        "nothing-held": ("ST-1 ST-7", [digests_step(*[bytes(32)] * 3)], []),
        "up-to-the-grant": ("ST-4", [all_digests, data_step(0, a + b + c[:99])], [[1, 2]]),
        "granted-later": (
            "ST-4",
            [all_digests, data_step(0, a), {"grant": {"until": 300}}, data_step(100, b + c)],
            [[1], [2, 3]],
        ),
    }
    bad: dict[str, tuple[str, list[Step]]] = {
        "wrong-digest": ("ST-7", [all_digests, data_step(0, a[:-1] + b"x")]),
        "blocks-in-another-order": ("ST-7", [all_digests, data_step(0, b)]),
        "absent-one-sent": ("ST-7", [without_b, data_step(0, a), data_step(100, b)]),
        "gap": ("ST-7", [all_digests, data_step(0, a[:50]), data_step(51, a[51:])]),
        "bytes-twice": ("ST-7", [all_digests, data_step(0, a[:50]), data_step(0, a)]),
        "surplus": ("ST-7", [without_b, data_step(0, a), data_step(100, c), data_step(200, b"x")]),
        "too-few-digests": ("ST-7", [digests_step(sha256(a).digest())]),
        "too-many-digests": ("ST-7", [digests_step(*[sha256(a).digest()] * 4)]),
        "beyond-the-grant": ("ST-4", [all_digests, data_step(0, a + b), data_step(200, c)]),
    }
    initial_credit = {"up-to-the-grant": 299, "granted-later": 100, "beyond-the-grant": 299}

    def make_request(tag: str, steps: list[Step]) -> dict[str, Any]:
        return compute("taker", size=BLOCK_BYTES, names=3, until=initial_credit.get(tag, 1000), steps=steps)

    out = []
    for tag, (clauses, steps, results) in good.items():
        title = f"a taker accepts: {tag.replace('-', ' ')}"
        out.append(vector(f"state/taker-{tag}", title, clauses, make_request(tag, steps), ok={"results": results}))
    for tag, (clauses, steps) in bad.items():
        title = f"a taker refuses: {tag.replace('-', ' ')}"
        out.append(vector(f"state/taker-{tag}", title, clauses, make_request(tag, steps), error=REFUSED))
    return out

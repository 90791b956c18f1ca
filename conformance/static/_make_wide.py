"""Sampling vectors with rows as wide as the vocabulary of a current model."""

from __future__ import annotations

from conformance import reference
from conformance.static.vectors import Vector, compute, seeded_row, vector

SEED, WIDTH = "DSDP wide row", 250_000
NOISE_SEED = 7
SETTINGS = {
    "greedy": (0, {"temperature": 0, "top_k": 0, "top_p": 65536}),
    "plain": (1, {"temperature": 131072, "top_k": 0, "top_p": 65536}),
    "top-k": (2, {"temperature": 131072, "top_k": 70_000, "top_p": 65536}),
    "top-p": (5, {"temperature": 131072, "top_k": 0, "top_p": 45875}),
}
"""Position and parameters by name. The positions are chosen so that a sampled winner ranks below 16,384 other tokens,
and so that top-k and top-p change the winner."""


def make() -> list[Vector]:
    """Return one vector for each setting."""
    bits = {token: int(logit, 16) for token, logit in seeded_row(SEED, WIDTH)}
    out = []
    for name, (position, parameters) in SETTINGS.items():
        result = reference.choose(bits, parameters, NOISE_SEED, position)
        ranked = result["candidates"]
        out.append(
            vector(
                f"wide/{name}",
                f"a row of {WIDTH:,} logits: {name}",
                "S-SAMP-7 S-SAMP-9" if parameters["temperature"] else "S-SAMP-3 S-SAMP-9",
                compute("choose", row={"$logits": [SEED, WIDTH]}, **parameters, seed=NOISE_SEED, position=position),
                ok={"token": result["token"], "margin": result["margin"]},
                intermediates={"rank": ranked.index(result["token"]), "kept": len(ranked)},
                since="draft-5",
            )
        )
    return out

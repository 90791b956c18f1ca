"""The mixture-of-experts blocks: their settings, and the layouts in which files store experts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._tensors import Parts, Tensors, rows_of, transposed

from ._blocks import Activation, Block, mlp_matrices

EXPERT_ROWS = 64
"""An expert's matrices must have a multiple of this many rows, so that all experts pack into one matrix."""
EVEN, ODD = slice(0, None, 2), slice(1, None, 2)
PREFIX = "mlp.experts."


@dataclass(frozen=True, kw_only=True)
class Experts(Block):
    """A router that picks `chosen` of `count` gated MLPs for each token, and adds their weighted outputs."""

    count: int
    chosen: int
    inner: int
    activation: Activation = "silu"
    shared: int = 0
    """Width of an MLP that every token uses, or 0 if there is none."""
    normalised: bool = True
    """Whether the weights of the chosen experts sum to 1."""
    sigmoid: bool = False
    """Whether the weights come from a sigmoid of each score, instead of a softmax."""
    selection_bias: bool = False
    """Whether a bias on the sigmoid decides which experts are chosen, without changing their weights."""
    scale: float = 1.0
    """A factor on the weights."""
    biases: bool = False
    """Whether the router and the experts' projections have biases."""
    clamp: tuple[float, float] | None = None
    """(alpha, limit) of gpt-oss's activation, gate * sigmoid(alpha * gate) * (up + 1), whose inputs are clamped."""
    interleaved: bool = False
    """Whether a fused tensor alternates gate and up rows. Unless it is quantized, each expert is also transposed."""
    exact = ("router", "shared weight")

    def __post_init__(self) -> None:
        if not 0 < self.chosen <= self.count:
            raise UnsupportedModel(f"invalid expert count: each token uses {self.chosen} of {self.count} experts")
        if self.inner % EXPERT_ROWS or self.hidden % EXPERT_ROWS or self.shared % 8:
            raise UnsupportedModel(
                f"the model's expert sizes {self.hidden} by {self.inner} are not multiples of {EXPERT_ROWS}"
            )
        self._refuse_if(
            {
                "selection_bias with softmax routing": self.selection_bias and not self.sigmoid,
                "biases with sigmoid routing": self.biases and self.sigmoid,
                "biases with a shared expert": self.biases and self.shared,
                "clamp with GELU": self.clamp and self.activation != "silu",
            }
        )

    def matrices(self, t: Tensors) -> Mapping[str, Parts]:
        router = t.matrix("mlp.gate.weight", self.count, self.hidden)
        return {"router": router, **self._shared(t), **self._routed(t)}

    def _shared(self, t: Tensors) -> dict[str, Parts]:
        if not self.shared:
            return {}
        weight = t.matrix("mlp.shared_expert_gate.weight", 1, self.hidden)
        found = mlp_matrices(t, "mlp.shared_expert.", self.hidden, self.shared)
        return {"shared weight": weight} | {f"shared {name}": parts for name, parts in found.items()}

    def _routed(self, t: Tensors) -> dict[str, Parts]:
        count, inner, hidden = self.count, self.inner, self.hidden
        if self.interleaved and f"{PREFIX}gate_up_proj_blocks" in t:
            (both,) = t.matrix(f"{PREFIX}gate_up_proj_blocks", 2 * count * inner, hidden)
            down = t.matrix(f"{PREFIX}down_proj_blocks", count * hidden, inner)
            t.ignore(f"{PREFIX}gate_up_proj_scales", f"{PREFIX}down_proj_scales")  # They are merged into the blocks.
            return {"gate": [rows_of(both, EVEN)], "up": [rows_of(both, ODD)], "down": down}
        if self.interleaved and f"{PREFIX}gate_up_proj" in t:
            fused = [*map(transposed, t.split(f"{PREFIX}gate_up_proj", [hidden] * count, 2 * inner))]
            return {
                "gate": [rows_of(expert, EVEN) for expert in fused],
                "up": [rows_of(expert, ODD) for expert in fused],
                "down": [*map(transposed, t.split(f"{PREFIX}down_proj", [inner] * count, hidden))],
            }
        found: dict[str, Parts] = {}
        if f"{PREFIX}gate_up_proj" in t:
            found["gate"], found["up"] = t.alternating(f"{PREFIX}gate_up_proj", count, inner, hidden)
        for name, (rows, depth) in {"gate": (inner, hidden), "up": (inner, hidden), "down": (hidden, inner)}.items():
            if f"{PREFIX}{name}_proj" in t:
                found[name] = t.matrix(f"{PREFIX}{name}_proj", count * rows, depth)
            elif name not in found:
                found[name] = [t.matrix(f"{PREFIX}{n}.{name}_proj.weight", rows, depth)[0] for n in range(count)]
        return found

    def vectors(self, t: Tensors) -> dict[str, np.ndarray]:
        found = super().vectors(t)
        if self.selection_bias:
            found["selection bias"] = t.numbers("mlp.expert_bias", self.count)
        if not self.biases:
            return found
        if f"{PREFIX}gate_up_proj_bias" in t:
            both = t.numbers(f"{PREFIX}gate_up_proj_bias", self.count, 2 * self.inner)
            halves = [both[:, EVEN], both[:, ODD]]
        else:
            halves = [t.numbers(f"{PREFIX}{name}_proj_bias", self.count, self.inner) for name in ("gate", "up")]
        return found | {
            "router bias": t.numbers("mlp.gate.bias", self.count),
            "in bias": np.concatenate(halves, axis=1),
            "down bias": t.numbers(f"{PREFIX}down_proj_bias", self.count, self.hidden),
        }


@dataclass(frozen=True, kw_only=True)
class ExpertsBesideMlp(Experts):
    """Gemma 4's mixture. The MLP of width `shared`, the router and the experts each normalize the input separately.

    Each expert has a scale, and the outputs of the MLP and of the experts are normalized before they are added.
    """

    def _shared(self, t: Tensors) -> dict[str, Parts]:
        return {f"shared {name}": parts for name, parts in mlp_matrices(t, "mlp.", self.hidden, self.shared).items()}

    def vectors(self, t: Tensors) -> dict[str, np.ndarray]:
        return super().vectors(t) | {
            "router norm": t.numbers("mlp.gate.scale", self.hidden) / np.sqrt(np.float32(self.hidden)),
            "expert scales": t.numbers(f"{PREFIX}scale", self.count),
            "experts norm": t.norm("pre_feedforward_layernorm_2.weight", self.hidden),
            "shared post norm": t.norm("post_feedforward_layernorm_1.weight", self.hidden),
            "experts post norm": t.norm("post_feedforward_layernorm_2.weight", self.hidden),
        }

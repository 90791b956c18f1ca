"""The PyTorch engine: runs any causal language model in transformers whose layers use attention, Gated DeltaNet,
Mamba-2 or short convolutions.

:func:`load_target` and :func:`load_draft` load whole models; :func:`load_head` and :func:`load_stage` load some layers
of a target. :func:`refusal`, :func:`state_bytes` and :func:`weight_bytes` need only config.json. :func:`quietly`
silences transformers for code that calls it directly.
"""

from ._support import refusal, state_bytes, weight_bytes
from .loading import layers_of, load_draft, load_head, load_stage, load_target
from .quiet import quietly

__all__ = [
    "layers_of",
    "load_draft",
    "load_head",
    "load_stage",
    "load_target",
    "quietly",
    "refusal",
    "state_bytes",
    "weight_bytes",
]

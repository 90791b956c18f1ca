"""The PyTorch engine: any causal language model of transformers whose layers look back by attention, by Gated
DeltaNet, by Mamba-2 or by short convolutions.

One door: :func:`load_target` and :func:`load_draft`; for some layers of a target :func:`load_head` and
:func:`load_stage`; :func:`refusal`, :func:`state_bytes` and :func:`weight_bytes` before any weight is there; and
:func:`quietly` for whoever calls transformers directly.
"""

from ._verdict import refusal, state_bytes, weight_bytes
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

"""The block engine, which runs every family that `files._families` describes.

A model is a list of *blocks*. Each normalizes the residual stream, transforms it and adds the result back. A block's
`Kind` emits its kernel, and the forward pass just calls the kernels in order. A new type of block needs an entry in
`_forward.KINDS`.

Batch invariance holds as in `kernels`: each row's result depends only on its own path.
"""

from ._assistant_head import AssistantHead
from ._draft_head import DraftHead, HeadPlan
from ._model import StackModel
from ._mtp_head import MtpHead
from ._plan import packing_for, planned, position_bytes, state_bytes

__all__ = [
    "AssistantHead", "DraftHead", "HeadPlan", "MtpHead", "StackModel", "packing_for", "planned", "position_bytes",
    "state_bytes",
]  # fmt: skip

"""The own engine for families whose layers differ: Qwen 3.5 and later, and mixtures of experts.

A model is a list of *blocks*. Each adds to the residual stream what it makes of that stream's norm. A `Kind` of block
names its tensors and emits its kernel, and the forward only calls one kernel after the other. So a new family takes a
row in `files._stacks`, and a kind in `_stack.KINDS` for what is new in it.

Rows keep the promise of `kernels`: the bits of each depend on its path alone.
"""

from ._draft_head import DraftHead, open_draft_head
from ._model import StackModel
from ._stack import attending, planned, quantising, session_size

__all__ = ["DraftHead", "StackModel", "attending", "open_draft_head", "planned", "quantising", "session_size"]

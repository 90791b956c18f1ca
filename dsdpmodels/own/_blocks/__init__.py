"""Built-in engine support for model families with mixed layer types: Qwen 3.5 and later, and mixtures of experts.

A model is a list of *blocks*. Each normalizes the residual stream, transforms it and adds the result back. A block's
`Kind` names its tensors and emits its kernel, and the forward pass just calls the kernels in order. A new family needs
an entry in `files._stacks`, and a kind in `_stack.KINDS` for each new type of block.

Batch invariance holds as in `kernels`: each row's result depends only on its own path.
"""

from ._draft_head import DraftHead, open_draft_head
from ._model import StackModel
from ._stack import attending, planned, quantising, session_size

__all__ = ["DraftHead", "StackModel", "attending", "open_draft_head", "planned", "quantising", "session_size"]

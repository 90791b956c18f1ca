"""Functions of PyTorch on a CPU whose bits for one row depend on how many others there are."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch.overrides import TorchFunctionMode

ELEMENTWISE = frozenset({torch.sigmoid, torch.Tensor.sigmoid, F.silu, F.softplus, F.gelu})
VECTORS = 64  # numbers: a multiple of what any processor takes at once
UNSHARED = 1 << 14  # numbers that one thread computes alone; more are shared out at any place


class WholeVectors(TorchFunctionMode):  # type: ignore[misc]  # torch's types are not read
    """While it is entered, in this thread, these functions compute every number in the same way.

    By themselves they give other bits for the numbers that are left over behind the last whole vector. Gates and
    routers have a few numbers for each row, so which ones are left over would depend on the other rows.
    """

    def __torch_function__(self, function: Any, _: Any, given: Any = (), named: Any = None) -> Any:
        named = named or {}
        if function in ELEMENTWISE:
            count = given[0].numel()
            pieces = F.pad(given[0].reshape(-1), (0, -count % VECTORS)).split(UNSHARED)
            return torch.cat([function(piece, *given[1:], **named) for piece in pieces])[:count].view(given[0].shape)
        if function is F.linear and len(given[1]) == 1 and not named:
            # A product with one column takes four rows at a time, and those that are left over in another way.
            doubled = (None if each is None else torch.cat([each, each]) for each in given[1:])
            return function(given[0], *doubled)[..., :1]
        return function(*given, **named)

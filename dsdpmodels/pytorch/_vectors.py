"""Functions of PyTorch on a CPU whose bits for one row depend on how many others there are."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch.overrides import TorchFunctionMode

ELEMENTWISE = frozenset({torch.sigmoid, torch.Tensor.sigmoid, F.silu, F.softplus, F.gelu})
PRODUCTS = frozenset({torch.matmul, torch.Tensor.matmul, torch.Tensor.__matmul__})
VECTORS = 64  # numbers: a multiple of what any processor takes at once
UNSHARED = 1 << 14  # numbers that one thread computes alone; more are shared out at any place
ROWS = 32  # of each float32 product in a model of 16 bits
SMALL = 16**3  # multiplications up to which a product in 16 bits has a kernel of its own


class WholeVectors(TorchFunctionMode):  # type: ignore[misc]  # torch's types are not read
    """While it is entered, in this thread, these functions compute every number in the same way.

    By themselves they give other bits for the numbers that are left over behind the last whole vector. Gates and
    routers have a few numbers for each row, so which ones are left over would depend on the other rows.
    """

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        """`dtype`: of the model."""
        super().__init__()
        self._rounds = dtype.itemsize < 4

    def __torch_function__(self, function: Any, _: Any, given: Any = (), named: Any = None) -> Any:
        named = named or {}
        if function in ELEMENTWISE:
            count = given[0].numel()
            pieces = F.pad(given[0].reshape(-1), (0, -count % VECTORS)).split(UNSHARED)
            return torch.cat([function(piece, *given[1:], **named) for piece in pieces])[:count].view(given[0].shape)
        if function in PRODUCTS and given[1].ndim == 2 and self._rounds:
            function, given = F.linear, (given[0], given[1].T)
        if function is F.linear and self._rounds and given[1].dtype == torch.float32:
            # Such as a router. Its result is rounded to 16 bits, which hides from the probe what kernel it took.
            rows = given[0].reshape(-1, given[0].shape[-1])
            blocks = F.pad(rows, (0, 0, 0, -len(rows) % ROWS)).split(ROWS)
            found = torch.cat([function(block, *given[1:], **named) for block in blocks])
            return found[: len(rows)].view(*given[0].shape[:-1], -1)
        if function is F.linear and not named and (copies := _copies(given[1])) > 1:
            wider = (None if each is None else torch.cat([each] * copies) for each in given[1:])
            return function(given[0], *wider)[..., : len(given[1])]
        return function(*given, **named)


def _copies(weight: torch.Tensor) -> int:
    """How often a narrow matrix has to be repeated, so that any number of rows takes one kernel.

    A product with one column takes four rows at a time, and those that are left over in another way. In 16 bits the
    probe cannot be left to find such things: rounding hides them in all but one of some thousand numbers.
    """
    small = weight.dtype.itemsize < 4 and 2 * weight.numel() <= SMALL  # such forwards have at least two rows
    return SMALL // weight.numel() + 1 if small else 2 if len(weight) == 1 else 1

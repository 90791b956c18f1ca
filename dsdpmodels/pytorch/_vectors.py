"""Batch-invariant overrides for PyTorch CPU functions whose result for one row depends on the number of rows."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch.overrides import TorchFunctionMode

ELEMENTWISE = frozenset({torch.sigmoid, torch.Tensor.sigmoid, F.silu, F.softplus, F.gelu})
MATMULS = frozenset({torch.matmul, torch.Tensor.matmul, torch.Tensor.__matmul__})
SIMD_MULTIPLE = 64  # elements; a multiple of every CPU's SIMD width
SINGLE_THREAD_ELEMENTS = 1 << 14  # elements that run on one thread; more are split among threads at arbitrary offsets
BLOCK_ROWS = 32  # rows per float32 matmul in a 16-bit model
SMALL_MATMUL = 16**3  # multiplications up to which a 16-bit matmul uses a special kernel


class BatchInvariantMode(TorchFunctionMode):  # type: ignore[misc]  # torch's types are not read
    """A thread-local mode in which elementwise functions and small matmuls compute every element in the same way.

    By default, the elements after the last full SIMD vector get different bits. Gates and routers have only a few
    elements per row, so which elements those are would depend on the other rows.
    """

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        """`dtype`: the model's data type."""
        super().__init__()
        self._low_precision = dtype.itemsize < 4

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if function in ELEMENTWISE:
            count = args[0].numel()
            chunks = F.pad(args[0].reshape(-1), (0, -count % SIMD_MULTIPLE)).split(SINGLE_THREAD_ELEMENTS)
            return torch.cat([function(chunk, *args[1:], **kwargs) for chunk in chunks])[:count].view(args[0].shape)
        if function in MATMULS and args[1].ndim == 2 and self._low_precision:
            function, args = F.linear, (args[0], args[1].T)
        if function is F.linear and self._low_precision and args[1].dtype == torch.float32:
            # For example, a router. Rounding its result to 16 bits would hide a change of kernel from the probe.
            rows = args[0].reshape(-1, args[0].shape[-1])
            blocks = F.pad(rows, (0, 0, 0, -len(rows) % BLOCK_ROWS)).split(BLOCK_ROWS)
            output = torch.cat([function(block, *args[1:], **kwargs) for block in blocks])
            return output[: len(rows)].view(*args[0].shape[:-1], -1)
        if function is F.linear and not kwargs and (copies := _copies(args[1])) > 1:
            wider = (None if each is None else torch.cat([each] * copies) for each in args[1:])
            return function(args[0], *wider)[..., : len(args[1])]
        return function(*args, **kwargs)


def _copies(weight: torch.Tensor) -> int:
    """Return how many times to repeat a narrow matrix so that every batch size uses the same kernel.

    A matmul with one column processes four rows at a time, and the remainder differently. In 16 bits the probe cannot
    be trusted to find this, because rounding hides it in all but one of several thousand values.
    """
    small = weight.dtype.itemsize < 4 and 2 * weight.numel() <= SMALL_MATMUL  # 16-bit batches have at least two rows
    return SMALL_MATMUL // weight.numel() + 1 if small else 2 if len(weight) == 1 else 1

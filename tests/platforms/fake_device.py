"""A mock PyTorch device that computes on the CPU and counts operations. Importing this registers it permanently.

As on a GPU, mixing its tensors with CPU tensors fails, except for indices, scalars and copies. As on Apple GPUs,
float64 fails.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

torch.utils.backend_registration._setup_privateuseone_for_python_backend("standin")
DEVICE, CPU = torch.device("standin", 0), torch.device("cpu")
SYNC_OPS = {"_local_scalar_dense", "item", "is_nonzero", "nonzero", "bincount", "equal", "masked_select", "_unique2"}
CROSS_DEVICE_OPS = {
    "copy_",
    "index",
    "index_put_",
    "index_put",
    "_index_put_impl_",
    "_has_compatible_shallow_copy_type",
}
count = Counter[str]()
""""operations" on the device, copies "to device", "waits" of the host, and numbers "gathered" by indices."""


class DeviceTensor(torch.Tensor):
    """A tensor on the mock device."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, real: torch.Tensor) -> DeviceTensor:
        layout = {"strides": real.stride(), "storage_offset": real.storage_offset(), "dtype": real.dtype}
        with torch.inference_mode(False):
            made = torch.Tensor._make_wrapper_subclass(cls, real.shape, device=DEVICE, **layout)
        made.real_ = real
        return made

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["real_"], None

    @staticmethod
    def __tensor_unflatten__(inner: dict[str, torch.Tensor], *_: Any) -> DeviceTensor:
        return DeviceTensor(inner["real_"])

    def tolist(self) -> Any:
        return self.cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, operation: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _run(operation, args, kwargs or {})


def _tensors(values: Any) -> list[Any]:
    return [each for each in tree_leaves(values) if isinstance(each, torch.Tensor)]


def _unwrap(value: Any) -> Any:
    return value.real_ if isinstance(value, DeviceTensor) else CPU if isinstance(value, torch.device) else value


def _run(operation: Any, args: Any, kwargs: Any) -> Any:
    name, tensors = operation.overloadpacket.__name__, _tensors((args, kwargs))
    wrappers = {id(each.real_): each for each in tensors if isinstance(each, DeviceTensor)}
    requested_device = kwargs.get("device") or next((each for each in args if isinstance(each, torch.device)), None)
    to_device = bool(wrappers) if requested_device is None else torch.device(requested_device).type == DEVICE.type
    if not wrappers and not to_device:
        return operation(*args, **kwargs)
    to_device = isinstance(args[0], DeviceTensor) if name == "copy_" else to_device
    has_cpu_input = any(each.ndim and not isinstance(each, DeviceTensor) for each in tensors)
    if wrappers and has_cpu_input and name not in CROSS_DEVICE_OPS:
        raise RuntimeError(f"{operation}: tensors on two devices")
    found = operation(*tree_map(_unwrap, args), **tree_map(_unwrap, kwargs))
    if to_device and any(each.dtype == torch.float64 for each in _tensors(found)):
        raise RuntimeError(f"{operation}: float64 on the device")
    count["to device"] += has_cpu_input and to_device
    count["waits"] += not to_device or name in SYNC_OPS
    count["operations"] += not operation.is_view
    count["gathered"] += found.numel() if name == "index" else 0

    def wrap(value: Any) -> Any:
        if not isinstance(value, torch.Tensor):
            return value
        return wrappers[id(value)] if id(value) in wrappers and not operation.is_view else DeviceTensor(value)

    return tree_map(wrap, found) if to_device else found


class _DispatchMode(TorchDispatchMode):
    def __torch_dispatch__(self, operation: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _run(operation, args, kwargs or {})


class _FactoryMode(TorchFunctionMode):
    """Intercepts `torch.tensor(..., device=...)`, which bypasses the dispatcher."""

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if (
            function in (torch.tensor, torch.as_tensor)
            and torch.device(kwargs.get("device") or CPU).type == DEVICE.type
        ):
            return function(*args, **kwargs | {"device": CPU}).to(DEVICE)
        return function(*args, **kwargs)


@contextmanager
def enabled() -> Iterator[None]:
    """The device works within this block."""
    with _FactoryMode(), _DispatchMode():
        yield

"""Addresses of NumPy arrays, as compiled kernels take them."""

from __future__ import annotations

from ctypes import c_size_t

import numpy as np

_DATA_OFFSET = object.__basicsize__
"""NumPy's ABI puts the data pointer directly after the object header, where C extensions read it (`PyArray_DATA`)."""


def address(array: np.ndarray) -> int:
    """Return `array.ctypes.data`, which is too slow for the dozens of arguments in each round of decoding."""
    assert isinstance(array, np.ndarray)
    return c_size_t.from_address(id(array) + _DATA_OFFSET).value

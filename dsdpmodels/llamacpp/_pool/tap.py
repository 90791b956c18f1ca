"""Read a layer's output from llama.cpp's graph, and replace a layer's input, through its eval callback.

llama.cpp asks the callback about each of a pass's thousands of nodes. A compiled filter answers, and calls Python only
for the few that are wanted.
"""

from __future__ import annotations

import ctypes
import math
from collections import defaultdict, deque
from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np

from dsdpmodels.base import BackendError
from dsdpmodels.llamacpp.structs import POINTER

from .nodes import Tensor

NAME_OFFSET, NAME_BYTES = Tensor.name.offset, Tensor.name.size
LOGITS = "result_output"
FINGERPRINT_LOGITS = 128
"""The logits by which a row is recognized."""
_SLOTS = 4
_LOOKUP, _ENTRY, _OUTPUT, _LOGITS = range(_SLOTS)
_VISITOR = ctypes.CFUNCTYPE(None, POINTER, ctypes.c_int64)


class Ports(NamedTuple):
    """Where rows enter and leave a view, by the names of its nodes."""

    lookup: str
    """the node that looks up the tokens; "" if the view must be given the real ones instead of rows"""
    entry: str
    """the node to overwrite with the given rows: the lookup or a later one"""
    output: str
    """empty for the last layers"""
    row_width: int
    """the floats in a row that crosses a cut"""


class _Watched(ctypes.Structure):
    """The filter's user data: the names of the wanted nodes, and the function that gets a node and its name's index."""

    _fields_ = (("names", ctypes.c_char * NAME_BYTES * _SLOTS), ("visit", _VISITOR))


@cache
def _filter() -> Any:
    """Compile `bool filter(ggml_tensor *, bool ask, _Watched *)`."""
    from llvmlite import ir

    from dsdpmodels.own.jit import Library, i64, i64p

    byte = ir.IntType(8)
    module = ir.Module("tap")
    function = ir.Function(module, ir.FunctionType(i64, [i64p, i64, i64p]), "filter")
    tensor, ask, watched = function.args
    builder = ir.IRBuilder(function.append_basic_block())

    def byte_at(pointer: Any, offset: Any) -> Any:
        return builder.load(builder.gep(builder.bitcast(pointer, byte.as_pointer()), [offset]))

    for slot in range(_SLOTS):
        before = builder.block
        compare, equal, match, different = (function.append_basic_block() for _ in range(4))
        is_unused = builder.icmp_unsigned("==", byte_at(watched, i64(slot * NAME_BYTES)), byte(0))
        builder.cbranch(is_unused, different, compare)
        builder.position_at_end(compare)
        index = builder.phi(i64)
        index.add_incoming(i64(0), before)
        wanted = byte_at(watched, builder.add(index, i64(slot * NAME_BYTES)))
        found = byte_at(tensor, builder.add(index, i64(NAME_OFFSET)))
        builder.cbranch(builder.icmp_unsigned("==", wanted, found), equal, different)
        builder.position_at_end(equal)
        index.add_incoming(builder.add(index, i64(1)), equal)
        builder.cbranch(builder.icmp_unsigned("==", wanted, byte(0)), match, compare)
        builder.position_at_end(match)
        with builder.if_then(builder.not_(builder.trunc(ask, ir.IntType(1)))):  # The node has been computed.
            address = builder.load(builder.gep(watched, [i64(_Watched.visit.offset // 8)]))
            visit = builder.inttoptr(address, ir.FunctionType(ir.VoidType(), [i64p, i64]).as_pointer())
            builder.call(visit, [tensor, i64(slot)])
        builder.ret(i64(1))
        builder.position_at_end(different)
    builder.ret(i64(0))
    return Library(module).function("filter")


class Tap:
    """The eval callback of one view's contexts, of which one computes at a time."""

    def __init__(self, library: ctypes.CDLL, ports: Ports) -> None:
        self._ports = ports
        self._names = (ports.lookup, ports.entry, ports.output, LOGITS if ports.output else "")
        self._watched = _Watched(visit=_VISITOR(self._visit))
        for slot, name in zip(self._watched.names, self._names):
            slot.value = name.encode()
        transfer = ctypes.CFUNCTYPE(None, POINTER, POINTER, ctypes.c_size_t, ctypes.c_size_t)
        self._get, self._set = (transfer((f"ggml_backend_tensor_{verb}", library)) for verb in ("get", "set"))
        self.begin(None)

    def attach(self, params: Any) -> None:
        """Set the callback in a `llama_context_params`."""
        params.cb_eval = ctypes.cast(_filter(), POINTER)
        params.cb_eval_user_data = ctypes.addressof(self._watched)

    def begin(self, given: np.ndarray | None, labels: Sequence[int] | None = None) -> None:
        """Prepare for a pass that starts from the rows `given`, float32 [rows, width], or else from its tokens.

        llama.cpp may divide a pass and reorder its rows. So the rows get `labels` as their tokens, which the lookup
        reveals. Rows with equal labels must belong to one sequence, because that keeps them in order. Without labels,
        the pass must be one sequence's, and have the rows as its embeddings.
        """
        self._given, self._has_labels = given, labels is not None
        self._waiting: dict[int, deque[int]] = defaultdict(deque)
        for place, label in enumerate(labels or ()):
            self._waiting[label].append(place)
        self._places: Sequence[int] = range(0 if given is None else len(given))
        """The rows that are being computed, in llama.cpp's order."""
        is_embedding = labels is None and self._ports.entry == self._ports.lookup != ""
        self._missing = 0 if is_embedding else len(self._places)
        self._read: dict[int, list[np.ndarray]] = {_OUTPUT: [], _LOGITS: []}

    def check_input(self) -> None:
        """Raise BackendError unless the pass has started from the given rows."""
        if self._missing:
            raise BackendError(f"llama.cpp did not compute {self._ports.entry or 'an input'} once for each row")

    def output(self, logits: np.ndarray) -> np.ndarray:
        """Return the output of the last layer in the order of the batch, given its `logits` in that order.

        llama.cpp may compute the rows in another order, and sorts only the logits back. Raises BackendError.
        """
        logits = logits[:, :FINGERPRINT_LOGITS]
        rows, computed = (np.concatenate(self._read[slot] or [np.empty(0, np.float32)]) for slot in (_OUTPUT, _LOGITS))
        if computed.size != logits.size or rows.size != len(logits) * self._ports.row_width:
            raise BackendError(f"llama.cpp did not compute {self._ports.output} once for each row")
        rows, computed = rows.reshape(len(logits), -1), computed.reshape(logits.shape)
        if computed.tobytes() == logits.tobytes():
            return rows
        places = defaultdict(list)
        for place, row in enumerate(computed):
            places[row.tobytes()].append(place)
        try:
            return rows[[places[row.tobytes()].pop(0) for row in logits]]
        except IndexError:
            raise BackendError("llama.cpp returned logits that it did not compute") from None

    def _visit(self, address: int, slot: int) -> None:
        tensor = Tensor.from_address(address)
        if slot == _LOGITS and tensor.shape[0] > FINGERPRINT_LOGITS:
            offsets = range(0, tensor.shape[1] * tensor.strides[1], tensor.strides[1])
            self._read[slot] += [self._copy(tensor, np.float32, FINGERPRINT_LOGITS, offset) for offset in offsets]
        elif slot in self._read:
            self._read[slot].append(self._copy(tensor, np.float32, math.prod(tensor.shape)))
        elif self._missing:
            if slot == _LOOKUP and self._has_labels:
                tokens = tensor.sources[1].contents
                labels = self._copy(tokens, np.int32, tokens.shape[0]).tolist()
                self._places = [self._waiting[label].popleft() for label in labels if self._waiting[label]]
            if self._names[slot] == self._ports.entry:
                self._overwrite(tensor)

    def _overwrite(self, tensor: Tensor) -> None:
        assert self._given is not None
        rows = self._given[self._places]
        if rows.size == math.prod(tensor.shape):
            self._set(ctypes.addressof(tensor), rows.ctypes.data, 0, rows.nbytes)
            self._missing -= len(rows)

    def _copy(self, tensor: Tensor, kind: type, count: int, offset: int = 0) -> np.ndarray:
        values: np.ndarray = np.empty(count, kind)
        self._get(ctypes.addressof(tensor), values.ctypes.data, offset, values.nbytes)
        return values

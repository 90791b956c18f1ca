"""Decide from the headers alone whether a view computes the same as its layers do in the whole model.

llama.cpp builds both graphs without weights. Each node gets a digest of its operation, parameters, shape and inputs.
A view is right if the nodes between its input and its output have the same digests as in the whole model.

llama.cpp aborts on some views, so this module runs in a worker process (see :mod:`.check`).
"""

from __future__ import annotations

import ctypes
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from dsdpmodels._worker_process import serve
from dsdpmodels.base import UnsupportedModel
from dsdpmodels.llamacpp._placement import Placement
from dsdpmodels.llamacpp._scratch_file import scratch_file
from dsdpmodels.llamacpp.library import load_library, pop_errors
from dsdpmodels.llamacpp.structs import INT, POINTER, UINT

from .tap import NAME_OFFSET, Ports
from .view import EMBEDDINGS, ViewSource

RESERVE_SYMBOL = "_Z19llama_graph_reserveP13llama_contextjjj"
ROWS = 3
MAX_WINDOW = 8192
MAX_INPUT_NODES = 3
"""The most nodes that may precede the first layer and change the rows that it is given."""
_NUMBERED = re.compile(r"^(blk\.|cache_\w+_l)(\d+)")


class _Tensor(ctypes.Structure):
    """The beginning of ggml_tensor."""


_Tensor._fields_ = (
    ("type", INT), ("buffer", POINTER), ("shape", ctypes.c_int64 * 4), ("strides", ctypes.c_size_t * 4), ("op", INT),
    ("params", INT * 16), ("flags", INT), ("sources", ctypes.POINTER(_Tensor) * 10), ("view_source", POINTER),
    ("view_offset", ctypes.c_size_t), ("data", POINTER), ("name", ctypes.c_char * 64),
)  # fmt: skip


class Leaf(NamedTuple):
    """A weight, a cache or an input."""

    name: str
    kind: int
    shape: tuple[int, ...]


class Node(NamedTuple):
    name: str
    operation: str
    shape: tuple[int, ...]
    params: tuple[int, ...]
    """its type, and the parameters of its operation"""
    sources: tuple[int | Leaf, ...]
    """earlier nodes by their index"""


def read_graph(path: Path, window: int) -> list[Node]:
    """Return the nodes of a pass through a GGUF file, in order. Raises UnsupportedModel."""
    library = load_library()

    def function(name: str, result: Any, *arguments: Any) -> Any:
        return ctypes.CFUNCTYPE(result, *arguments)((name, library))

    if not hasattr(library, RESERVE_SYMBOL) or function("ggml_get_name", POINTER, POINTER)(8) != 8 + NAME_OFFSET:
        raise UnsupportedModel("this build of llama.cpp does not show its graphs")
    params, settings = Placement().params(library), library.llama_context_default_params()
    params.no_alloc, params.use_extra_bufts, params.load_mode, params.use_mmap = True, False, 0, False
    # The two kinds of KV cache get different sizes, so that a layer's shapes show which one it uses.
    settings.n_ctx, settings.swa_full = 2 * min(window, MAX_WINDOW) + 1024, False
    settings.n_batch = settings.n_ubatch = 8
    pop_errors()
    model = library.llama_model_load_from_file(bytes(path), params)
    context = model and library.llama_init_from_model(model, settings)
    try:
        if not context:
            raise UnsupportedModel(f"llama.cpp refuses it: {pop_errors()}")
        if function("llama_model_n_embd_inp", INT, POINTER)(model) != library.llama_model_n_embd(model):
            raise UnsupportedModel("its input is wider than a hidden state")
        graph = function(RESERVE_SYMBOL, POINTER, POINTER, UINT, UINT, UINT)(context, ROWS, 1, ROWS)
        node_at = function("ggml_graph_node", ctypes.POINTER(_Tensor), POINTER, INT)
        count = function("ggml_graph_n_nodes", INT, POINTER)(graph)
        tensors = (node_at(graph, index).contents for index in range(count))
        return list(_nodes(tensors, function("ggml_op_name", ctypes.c_char_p, INT)))
    finally:
        library.llama_free(context)
        library.llama_model_free(model)


def _nodes(tensors: Iterator[Any], operation_name: Callable[[int], bytes]) -> Iterator[Node]:
    indices: dict[int, int] = {}
    for index, tensor in enumerate(tensors):
        sources: list[int | Leaf] = []
        for source in (pointer.contents for pointer in tensor.sources if pointer):
            known = indices.get(ctypes.addressof(source))
            sources.append(Leaf(source.name.decode(), source.type, tuple(source.shape)) if known is None else known)
        indices[ctypes.addressof(tensor)] = index
        operation, params = operation_name(tensor.op).decode(), (tensor.type, *tensor.params)
        yield Node(tensor.name.decode(), operation, tuple(tensor.shape), params, tuple(sources))


def _leaves(node: Node) -> list[Leaf]:
    return [each for each in node.sources if isinstance(each, Leaf)]


def _embedding(nodes: list[Node]) -> int:
    """Return the node that looks tokens up. Rows that a batch provides take its place."""
    for index, node in enumerate(nodes):
        if node.operation == "GET_ROWS" and [leaf.name for leaf in _leaves(node)] == [EMBEDDINGS, "inp_tokens"]:
            return index
    raise UnsupportedModel("it does not begin with a lookup of token embeddings")


def _scales_tokens(node: Node) -> bool:
    """Return whether a node scales the embeddings of tokens. It leaves given rows as they are."""
    return node.operation == "MUL" and [leaf.name for leaf in _leaves(node)] == ["inp_scale_rows"]


def _inputs(nodes: list[Node]) -> list[int]:
    """Return the embedding, and the nodes after it that may still precede the first layer."""
    found = [_embedding(nodes)]
    while len(found) <= MAX_INPUT_NODES:
        users = [index for index, node in enumerate(nodes) if found[-1] in node.sources]
        if len(users) != 1:
            break
        found += users
    return found


def _output(nodes: list[Node], layer: int) -> int:
    """Return the node with a layer's output: what the next layer normalizes, or else the one that is named so."""
    suffix = f"-{layer}"
    for node in nodes:
        if node.name.endswith(f"-{layer + 1}") and "NORM" in node.operation:
            if isinstance(source := node.sources[0], int) and nodes[source].name.endswith(suffix):
                return source
            break
    return _named(nodes, f"l_out{suffix}")


def _named(nodes: list[Node], name: str) -> int:
    found = [index for index, node in enumerate(nodes) if node.name == name]
    if len(found) != 1:
        raise UnsupportedModel(f"its graph has {len(found)} nodes named {name}, instead of one")
    return found[0]


def _digests(nodes: list[Node], start: int, end: int, first_layer: int) -> Counter[tuple[int, str]]:
    """Count the digests of the nodes up to `end` that depend on `start`, each with its operation.

    Raises UnsupportedModel if one of them also depends on the tokens in another way.
    """

    def renumbered(leaf: Leaf) -> Leaf:
        name = _NUMBERED.sub(lambda found: f"{found[1]}{int(found[2]) - first_layer}", leaf.name)
        return leaf._replace(name=re.sub(r"^leaf_\d+", "", name))

    digests: list[int] = []
    inside, reads_tokens, counts = {start}, set[int](), Counter[tuple[int, str]]()
    for index, node in enumerate(nodes[: end + 1]):
        if index == start:
            digests.append(hash(node.shape))
            continue
        if reads_tokens.intersection(node.sources) or any(leaf.name == "inp_tokens" for leaf in _leaves(node)):
            reads_tokens.add(index)
        inputs = tuple(digests[each] if isinstance(each, int) else renumbered(each) for each in node.sources)
        # A model's last layer selects the rows that need logits. A stage asks for all of them.
        selects = node.operation == "GET_ROWS" and node.sources[0] in inside and isinstance(node.sources[1], Leaf)
        if selects and re.match("out_ids|leaf_", _leaves(node)[0].name):
            digests.append(next(digests[each] for each in node.sources if isinstance(each, int)))
            inside.add(index)
            continue
        digests.append(hash((node.operation, node.shape, node.params, inputs)))
        if inside.intersection(node.sources):
            if index in reads_tokens:
                raise UnsupportedModel("its layers read the tokens, or the output of earlier layers than the last")
            inside.add(index)
            counts[digests[-1], node.operation] += 1
    counts[digests[end], "its output"] += 1
    return counts


def _cache_kinds(nodes: list[Node]) -> dict[tuple[str, int], set[int]]:
    """Return the layers that use each kind of cache: full attention, a sliding window, or a recurrent state."""
    kinds = defaultdict(set)
    for leaf in (leaf for node in nodes for leaf in _leaves(node)):
        if found := re.fullmatch(r"(cache_\w+)_l(\d+)", leaf.name):
            kinds[found[1], leaf.shape[1]].add(int(found[2]))
    return kinds


class GraphCheck:
    """Compares views of one model with the whole. Raises UnsupportedModel if llama.cpp cannot build its graph."""

    def __init__(self, gguf: Path) -> None:
        self._source = ViewSource(gguf)
        self._whole = self._graph(range(self._source.layers))
        self._kinds = _cache_kinds(self._whole)

    def __call__(self, layers: range | None) -> Ports | int:
        """Return `ports` for a range, and `min_layers` for None."""
        return self.min_layers() if layers is None else self.ports(layers)

    def min_layers(self) -> int:
        """Return the length from which every range has each kind of cache."""
        bounds = [[-1, *sorted(layers), self._source.layers] for layers in self._kinds.values()]
        return max((after - before for each in bounds for before, after in pairwise(each)), default=1)

    def ports(self, layers: range) -> Ports:
        """Return where rows enter and leave the view of these layers. Raises UnsupportedModel if it is not right."""
        source, whole = self._source, self._whole
        # llama.cpp would abort in the first pass, on an input that no layer reads.
        if any(used.isdisjoint(layers) for used in self._kinds.values()):
            raise UnsupportedModel("it lacks one of the model's kinds of attention or recurrent layers")
        view, is_last = self._graph(layers), layers.stop == source.layers
        start = _output(whole, layers.start - 1) if layers.start else _embedding(whole)
        end = len(whole) - 1 if is_last else _output(whole, layers.stop - 1)
        if any(whole[each].shape != (source.width, ROWS, 1, 1) for each in ([start] if is_last else [start, end])):
            raise UnsupportedModel("its layers pass on more than one hidden state per position")
        output = "" if is_last else f"{whole[end].name.rpartition('-')[0]}-{len(layers) - 1}"
        view_end = _named(view, output) if output else len(view) - 1
        expected, inputs = _digests(whole, start, end, layers.start), _inputs(view)
        scaled = len(inputs) > 1 and _scales_tokens(view[inputs[1]])
        if scaled and not source.family.startswith("gemma"):
            raise UnsupportedModel("it scales its token embeddings by an unknown factor")
        differences = []
        for number, entry in enumerate(inputs if layers.start else inputs[:1]):
            found = _digests(view, entry, view_end, 0)
            differences.append([*(expected - found), *(found - expected)])
            if differences[-1]:
                continue
            if number <= scaled:
                return Ports("", output, scaled)
            if not any(kind.startswith("cache_r") for kind, _ in self._kinds):  # Those models reorder their rows.
                return Ports(view[_named(view, view[entry].name)].name, output, scaled)
        operation = next((operation for each in differences for _, operation in each), "its input")
        raise UnsupportedModel(f"llama.cpp would compute it differently than in the whole model, from {operation} on")

    def _graph(self, layers: range) -> list[Node]:
        view = self._source.view(layers)
        with scratch_file(view.header, view.size) as path:
            return read_graph(path, self._source.number("attention.sliding_window"))


if __name__ == "__main__":
    serve(GraphCheck, UnsupportedModel)

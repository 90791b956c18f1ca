"""Decide from the headers alone whether a view computes the same as its layers do in the whole model.

llama.cpp builds both graphs without weights, for a pass over tokens, which is also how a pool runs text. Each node gets
a digest of its operation, parameters, shape and inputs. A view is right if the nodes between its entry and its output
have the same digests as in the whole model.

llama.cpp aborts on some views, so this module runs in a worker process (see :mod:`.check`).
"""

from __future__ import annotations

import math
import re
import struct
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path

from dsdpmodels._worker_process import serve
from dsdpmodels.base import UnsupportedModel
from dsdpmodels.llamacpp._scratch_file import scratch_file

from .nodes import ROWS, Leaf, Node, read_graph
from .structure import BEFORE_LAYERS, Structure, selects_outputs
from .tap import LOGITS, Ports
from .view import View, ViewSource

_LAYER_NUMBER = re.compile(r"(?:(?<=^blk\.)\d+|(?<=_l)\d+$|(?<=-)\d+$)")
_LINEAR = ("MUL", "ROPE", "RESHAPE")
"""Operations that pass on a constant factor of an operand."""
_F32 = 0


class _Digests:
    """The digests of the nodes up to `end`, as functions of the node `start`.

    :param first_layer: the number that counts as layer 0 in the names of leaves.
    :param factors: by name, the constants that weights were multiplied by. A later SCALE must make up for each.
    """

    def __init__(
        self, nodes: Sequence[Node], start: int, end: int, first_layer: int, factors: Mapping[str, float]
    ) -> None:
        self._nodes, self._first_layer = nodes, first_layer
        self.inside: dict[int, int] = {}
        """By index, the digests of `start` and of the nodes that depend on it."""
        digests: list[int] = []
        unshaped: dict[int, int] = {}  # for a RESHAPE: the node with its data
        pending: dict[int, float] = {}  # the factors that no SCALE has made up for yet
        for index, node in enumerate(nodes[: end + 1]):
            source = node.sources[0] if node.sources else None
            factor = math.prod(
                pending.get(each, 1) if isinstance(each, int) else factors.get(each.name, 1) for each in node.sources
            )
            if node.operation in _LINEAR:
                pending[index], factor = factor, 1
            if index == start:
                digest = hash(node.shape)
            elif isinstance(source, int) and (node.operation == "RESHAPE" or selects_outputs(node)):
                # A stage asks for the logits of all rows, so neither changes any data.
                source = unshaped[index] = unshaped.get(source, source)
                digest = digests[source] if nodes[source].shape == node.shape else hash((digests[source], node.shape))
            else:
                inputs = tuple(digests[each] if isinstance(each, int) else self._leaf(each) for each in node.sources)
                digest = hash((node.operation, node.kind, node.shape, _parameters(node, factor), inputs))
            digests.append(digest)
            if index == start or any(each in self.inside for each in node.sources):
                self.inside[index] = digest
        self._skipped = {start, *unshaped}

    def count(self, end: int) -> Counter[tuple[int, str]]:
        """Count the digests up to `end`, each with its operation. That includes the nodes that write to caches."""
        indices = (index for index in self.inside if index <= end and index not in self._skipped)
        return Counter((self.inside[index], self._nodes[index].operation) for index in indices)

    def _leaf(self, leaf: Leaf) -> Leaf:
        name = _LAYER_NUMBER.sub(lambda found: str(int(found[0]) - self._first_layer), leaf.name)
        return leaf._replace(name=re.sub(r"^leaf_\d+", "", name))


def _parameters(node: Node, factor: float) -> tuple[object, bytes]:
    if node.operation != "SCALE":
        return factor, node.params
    (scale,) = struct.unpack_from("f", node.params)
    return f"{scale * factor:.5g}", node.params[4:]


class GraphCheck:
    """Compares views of one model with the whole. Raises UnsupportedModel if no view can be right."""

    def __init__(self, gguf: Path) -> None:
        source = self._source = ViewSource(gguf)
        whole = self._whole = self._structure(source.view(range(source.layers)))
        if BEFORE_LAYERS in whole.token_layers or not whole.token_layers <= source.token_layers:
            raise UnsupportedModel("its layers read the tokens themselves, and a pool passes on only hidden states")
        if whole.nodes[-1].name != LOGITS:
            raise UnsupportedModel("llama.cpp does not name its logits, by which a stage finds the order of its rows")

    def __call__(self, layers: range | None) -> Ports | int:
        """Return `ports` for a range, and `min_layers` for None."""
        return self.min_layers() if layers is None else self.ports(layers)

    def min_layers(self) -> int:
        """Return the length from which every range has each kind of layer."""
        bounds = [[-1, *sorted(layers), self._source.layers] for layers in self._whole.layer_kinds]
        return max((after - before for each in bounds for before, after in pairwise(each)), default=1)

    def ports(self, layers: range) -> Ports:
        """Return where rows enter and leave the view of these layers. Raises UnsupportedModel if it is not right."""
        source, whole = self._source, self._whole
        is_last = layers.stop == source.layers
        start = self._cut(layers.start) if layers.start else whole.lookup
        end = len(whole.nodes) - 1 if is_last else self._cut(layers.stop)
        # llama.cpp would abort in the first pass, on an input that no layer reads.
        if any(kind.isdisjoint(layers) for kind in whole.layer_kinds):
            raise UnsupportedModel("it lacks one of the model's kinds of attention or recurrent layers")
        expected = _Digests(whole.nodes, start, end, layers.start, {})
        view = source.view(layers)
        graph, differences = self._structure(view), []
        for entry in graph.states_before(0) if layers.start else [graph.lookup]:
            found = _Digests(graph.nodes, entry, len(graph.nodes) - 1, 0, view.factors)
            outputs = [index for index, digest in found.inside.items() if digest == expected.inside[end]]
            counts = expected.count(end), found.count(max(outputs, default=len(graph.nodes)))
            differences += [*(counts[0] - counts[1]), *(counts[1] - counts[0])]
            if not outputs or counts[0] != counts[1]:
                continue
            output = "" if is_last else _name(graph.nodes, outputs, is_early=False)
            width = math.prod(whole.nodes[start if is_last else end].shape) // ROWS
            if source.token_layers and not layers.start:
                return Ports("", "", output, width)
            return Ports(_name(graph.nodes, [graph.lookup]), _name(graph.nodes, [entry]), output, width)
        operation = next((operation for _, operation in differences), "its input")
        raise UnsupportedModel(f"llama.cpp would compute it differently than in the whole model, from {operation} on")

    def _cut(self, layer: int) -> int:
        """Return the node of the whole model that a pool passes to this layer. Raises UnsupportedModel."""
        nodes = self._whole.nodes
        if (last := max(self._source.token_layers, default=-1)) >= layer:
            raise UnsupportedModel(f"layer {last} reads the tokens themselves, which only the first machine gets")
        states = [index for index in self._whole.states_before(layer) if self._has_rows(nodes[index])]
        if not states:
            raise UnsupportedModel(f"from layer {layer} on, it needs more of the earlier layers than their last output")
        # Operations without weights could belong to either side. llama.cpp's names say to which.
        return max((index for index in states if nodes[index].name.endswith(f"-{layer - 1}")), default=states[0])

    def _has_rows(self, node: Node) -> bool:
        """Return whether a node consists of one row for each token, as wide as placement expects."""
        *sizes, rows = [size for size in node.shape if size > 1] or [1]
        return (node.kind, rows, math.prod(sizes)) == (_F32, ROWS, self._source.row_width)

    def _structure(self, view: View) -> Structure:
        with scratch_file(view.header, view.size) as path:
            return Structure(read_graph(path, self._source.number("attention.sliding_window")))


def _name(nodes: Sequence[Node], candidates: Sequence[int], is_early: bool = True) -> str:
    """Return a name by which the tap finds one of these equal nodes in every pass. Raises UnsupportedModel.

    :param is_early: whether they precede the layers. Later, ggml's numbers for unnamed nodes depend on the context.
    """
    counts = Counter(node.name for node in nodes)
    for name in (nodes[index].name for index in candidates):
        if counts[name] == 1 and (is_early or not name.startswith("node_")):
            return name
    raise UnsupportedModel("llama.cpp gives its input or output no unique name")


if __name__ == "__main__":
    serve(GraphCheck, UnsupportedModel)

"""Find the layers in a graph, and what passes between them, by its edges and weights instead of its nodes' names."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence

from dsdpmodels.base import UnsupportedModel

from .nodes import ROWS, Leaf, Node
from .view import EMBEDDINGS

BEFORE_LAYERS = -1
_TOKENS = Leaf("inp_tokens", 0, (), is_input=False)
"""Stands for the tokens, and for any index that llama.cpp derives from them outside the graph."""
_TOKEN_LEAF = re.compile(r"^inp_tokens$|token_embd\.weight$")
_LAYER_WEIGHT = re.compile(r"blk\.(\d+)\.")


class Structure:
    """The path of the hidden state through a graph. Raises UnsupportedModel if it does not begin with a lookup."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.nodes = nodes
        self.lookup = _find_lookup(nodes)
        """The node that looks up the tokens' embeddings."""
        self.token_layers: set[int] = set()
        """The layers that read the tokens themselves. `BEFORE_LAYERS` if what precedes them does."""
        self._input_layers: dict[Leaf, set[int]] = defaultdict(set)
        self._layers: dict[int, int] = {}
        """For each node that depends on the lookup: the last layer whose weights have been used up to it."""
        self._first_nodes: dict[int, int] = {}
        self._last_nodes: dict[int, int] = {}
        layer = BEFORE_LAYERS
        for index, leaves in self._leaves_by_hidden_node():
            for number in (int(found[1]) for leaf in leaves if (found := _LAYER_WEIGHT.match(leaf.name))):
                layer = max(layer, number)
                self._first_nodes.setdefault(number, index)
                self._last_nodes[number] = index
            self._layers[index] = layer
            if _TOKENS in leaves:
                self.token_layers.add(layer)
            for leaf in leaves if not selects_outputs(nodes[index]) else ():
                if leaf.is_input and layer != BEFORE_LAYERS:
                    self._input_layers[leaf._replace(name=re.sub(r"\d+$", "", leaf.name))].add(layer)
        self._bottlenecks = list(self._find_bottlenecks())

    @property
    def layer_kinds(self) -> list[set[int]]:
        """For each input, such as an attention mask or the index of a recurrent state: the layers that read it."""
        return [layers for layers in self._input_layers.values() if not layers <= self.token_layers]

    def states_before(self, layer: int) -> list[int]:
        """Return the nodes that alone connect the earlier layers with this one and the later ones, in order."""
        first = max((index for number, index in self._last_nodes.items() if number < layer), default=self.lookup)
        stop = min((index for number, index in self._first_nodes.items() if number >= layer), default=0)
        return [index for index in self._bottlenecks if first <= index < stop]

    def _leaves_by_hidden_node(self) -> Iterator[tuple[int, set[Leaf]]]:
        """Yield each node that depends on the lookup, with the leaves that it reads directly or through other nodes."""
        hidden, reached = {self.lookup}, {self.lookup: set[Leaf]()}
        yield self.lookup, set()
        for index, node in enumerate(self.nodes):
            if index == self.lookup:
                continue
            leaves = {each for each in node.sources if isinstance(each, Leaf)}
            if _reads_tokens(node):
                leaves = {leaf for leaf in leaves if not leaf.is_input} | {_TOKENS}
            leaves.update(*(reached[each] for each in node.sources if isinstance(each, int) and each not in hidden))
            if hidden.intersection(node.sources):
                hidden.add(index)
                yield index, leaves
            else:
                reached[index] = leaves

    def _find_bottlenecks(self) -> Iterator[int]:
        """Yield the nodes that no earlier part of the hidden state bypasses."""
        last_users = {source: index for index in self._layers for source in self.nodes[index].sources}
        needed_until = self.lookup
        for index in self._layers:
            if needed_until <= index and index in last_users:
                yield index
            needed_until = max(needed_until, last_users.get(index, index))


def selects_outputs(node: Node) -> bool:
    """Return whether a node keeps only the rows that need logits, as a model's last layer does."""
    if node.operation != "GET_ROWS":
        return False
    rows, indices = node.sources
    if not (isinstance(rows, int) and isinstance(indices, Leaf)):
        return False
    return indices.shape[0] == ROWS and indices.name.startswith(("out_ids", "leaf_"))  # Older builds do not name it.


def _reads_tokens(node: Node) -> bool:
    """A table of token embeddings may be indexed by hashes of the tokens, which look like any other input."""
    return node.operation == "GET_ROWS" and any(
        isinstance(each, Leaf) and _TOKEN_LEAF.search(each.name) for each in node.sources
    )


def _find_lookup(nodes: Sequence[Node]) -> int:
    for index, node in enumerate(nodes):
        names = [each.name for each in node.sources if isinstance(each, Leaf)]
        if node.operation == "GET_ROWS" and names == [EMBEDDINGS, _TOKENS.name]:
            return index
    raise UnsupportedModel("it does not begin with a lookup of token embeddings")

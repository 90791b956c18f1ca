"""Map a draft tree onto llama.cpp's KV cache, in which each cell belongs to a set of sequence ids.

The tree's longest path belongs to the session's sequence like the prefix. It is computed first, so it directly follows
the prefix and can stay when its tokens are committed. Attention sums in cell order, so only cells in position order may
stay. Every other leaf gets its own sequence, which is removed at the end of the request.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Layout:
    """The assignment of a tree's nodes to sequences. Node 0 is the end of the prefix."""

    trunk: list[int]
    """The nodes of the longest path, starting at node 0."""
    twigs: list[int]
    """All other nodes, parents first."""
    forks: list[int]
    """For each leaf off the longest path, how many of its ancestors are on that path."""
    seen_by: dict[int, list[int]]
    """For each node off the longest path, the indices of the leaves at or below it."""


def closure(parents: Sequence[int], wanted: Collection[int]) -> list[int]:
    """Return the wanted nodes, their ancestors and node 0, sorted. The parent of node i is `parents[i - 1]`."""
    needed = {0}
    for node in wanted:
        while node not in needed:
            needed.add(node)
            node = parents[node - 1]
    return sorted(needed)


def lay_out(parents: Sequence[int], nodes: Sequence[int]) -> Layout:
    """Assign sequence ids to `nodes`, which must be sorted and include all their ancestors, as from `closure`.

    The session keeps the longest path (on a tie, the earliest child), since a drafter extends its likeliest branch.
    """
    height = dict.fromkeys(nodes, 0)
    deepest_child: dict[int, int] = {}  # the child through which the deepest branch continues
    for node in reversed(nodes[1:]):
        parent = parents[node - 1]
        if height[node] + 1 >= height[parent]:  # descending order, so the earliest child wins a tie
            height[parent], deepest_child[parent] = height[node] + 1, node
    main_path = [0]
    while main_path[-1] in deepest_child:
        main_path.append(deepest_child[main_path[-1]])
    depth_on_path = {node: index for index, node in enumerate(main_path)}
    side_nodes = [node for node in nodes if node not in depth_on_path]
    leaves_below: dict[int, list[int]] = {node: [] for node in side_nodes}
    forks: list[int] = []
    for leaf in side_nodes:
        if leaf in deepest_child:
            continue
        node = leaf
        while node not in depth_on_path:
            leaves_below[node].append(len(forks))
            node = parents[node - 1]
        forks.append(depth_on_path[node] + 1)
    return Layout(main_path, side_nodes, forks, leaves_below)


def split(parents: Sequence[int], wanted: Collection[int], most: int) -> Iterator[list[int]]:
    """Split a tree into subtrees that each need up to `most` extra sequences. Only huge trees yield more than one.

    All start at node 0, so they may share ancestors. The last one contains the whole tree's longest path.
    """
    whole = closure(parents, wanted)
    layout, inner = lay_out(parents, whole), {parents[node - 1] for node in whole[1:]}
    leaves = [node for node in layout.twigs if node not in inner]
    while len(leaves) > most:
        yield closure(parents, leaves[-most:])
        del leaves[-most:]
    yield closure(parents, [layout.trunk[-1], *leaves])

"""A drafter's tree against a naive model: a set of paths, each a tuple of tokens from the first root on."""

from hypothesis import given
from hypothesis import strategies as st

from dsdproto.prefix import PrefixChain, extend_digest
from dsdproto.roles.draft_tree import DraftNode, DraftTree

PROMPT = (1, 2, 3)
STOP = 9
MAX_POSITION = len(PROMPT) + 3
TOKENS = st.sampled_from([4, 5, 6, STOP])


class TreeChecker:
    """A tree and its expected contents."""

    def __init__(self):
        self.chain = PrefixChain.for_contract(b"contract", PROMPT)
        self.tree = DraftTree.below(self.chain, MAX_POSITION, (STOP,))
        self.root = ()
        self.live = {(): self.tree.root}
        self.scores = {(): 0}
        self.expanded = set()
        self.unsent = []
        self.numbers = {}

    def grow(self, node_index, token, score):
        """Add a child to one of the live nodes. A lower score means a likelier token."""
        path = sorted(self.live)[node_index % len(self.live)]
        if (*path, token) in self.live:
            return
        parent = self.live[path]
        node = DraftNode(token, parent, None, parent.position + 1, score)
        parent.children[token] = node
        self.tree.add(node)
        self.live[(*path, token)] = node
        self.scores[(*path, token)] = self.scores[path] + score
        self.unsent.append((*path, token))

    def expand(self, count, max_cost):
        base = self.scores[self.root]
        expandable = [
            path
            for path, node in self.live.items()
            if path not in self.expanded
            and node.position < MAX_POSITION
            and (path == self.root or (path[-1] != STOP and self.scores[path] <= base + max_cost))
        ]
        # Root first, then by likelihood. Ties keep insertion order.
        expandable.sort(key=lambda path: (path != self.root, self.scores[path]))
        found = self.tree.frontier(count, max_cost)
        assert found == [self.live[path] for path in expandable[:count]]
        for path, node in zip(expandable, found):
            self.tree.expand(node)
            self.expanded.add(path)

    def send(self):
        """Number the unsent nodes, and check that parents are sent before their children."""
        groups = self.tree.groups()
        members = [node for _, group in groups for node in group]
        assert sorted(map(id, members)) == sorted(id(self.live[path]) for path in self.unsent)
        unsent = {id(self.live[path]) for path in self.unsent}
        for top, group in groups:
            assert id(top) not in unsent
            seen = {id(top)}
            for node in group:
                assert id(node.parent) in seen, "a parent comes before its children"
                seen.add(id(node))
                self.tree.number(node)
                self.numbers[self.tree.sent] = node
        self.tree.unsent, self.unsent = [], []

    def move(self, node_index, tokens):
        """Move the root to a live node and then down ``tokens``, which prunes all other branches."""
        path = (*sorted(self.live)[node_index % len(self.live)], *tokens)
        node = self.live[path[: len(path) - len(tokens)]]
        for token in tokens:
            node = node.child(token)
        assert node is self.live.get(path, node)
        if path == self.root:
            return
        self.tree.reroot(node)
        pruned = [below for known, below in self.live.items() if known[: len(path)] != path]
        assert not any(below.live for below in pruned)
        self.root = path
        self.live = {known: below for known, below in self.live.items() if known[: len(path)] == path} | {path: node}
        self.scores.setdefault(path, 0)
        self.unsent = [known for known in self.unsent if known in self.live and known != path]

    def check(self):
        tree, root = self.tree, self.live[self.root]
        below = [node for path, node in self.live.items() if path != self.root]
        assert tree.root is root and sorted(map(id, tree.nodes)) == sorted(map(id, below))
        assert tree.tokens == [node.token for node in tree.nodes]
        places = [root, *tree.nodes]
        assert [places[index] for index in tree.parents] == [node.parent for node in tree.nodes]
        assert [node.index for node in places] == list(range(len(places)))
        for path, node in self.live.items():
            assert node.position == len(PROMPT) + len(path) and node.live
            digest = self.chain.digest
            for token in path:
                digest = extend_digest(digest, token)
            assert node.digest == digest
            assert tree.path_to(node) == list(path[len(self.root) :])
        assert tree.find(0) is root
        for number, node in self.numbers.items():
            assert tree.find(number) is (node if node in below else None)


STEPS = st.one_of(
    st.tuples(st.just("grow"), st.integers(0, 40), TOKENS, st.integers(0, 60)),
    st.tuples(st.just("expand"), st.integers(1, 3), st.integers(0, 80)),
    st.tuples(st.just("send")),
    st.tuples(st.just("move"), st.integers(0, 40), st.lists(TOKENS, max_size=3)),
)


@given(st.lists(STEPS, max_size=40))
def test_tree_matches_a_set_of_paths(steps):
    checker = TreeChecker()
    for name, *details in steps:
        getattr(checker, name)(*details)
        checker.check()
    checker.tree.forget()
    assert not any(node.live for node in checker.live.values())

"""The sender rules of a draft channel: the drafter's trees and credit, and the leader's announcements (section 12)."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise

from conformance.referee._leader_state import Tokens, prompt_chain
from conformance.referee._sender_rules import SenderRules, has_equal_siblings, negotiated, parents_of
from conformance.referee.history import Broken, Observation
from dsdproto.prefix import extend_digest
from dsdproto.registry import Feature, Role
from dsdproto.wire import messages as m

MAX_DELIVERY_S = 2.0
"""Seconds after which an ADVANCE is assumed to have reached its drafter."""


@dataclass(eq=False, slots=True)
class Node:
    """A token in the draft tree. ``parent`` is None for a root, which stands for a verified prefix."""

    position: int
    digest: bytes
    token: int
    parent: Node | None


class DraftRules(SenderRules):
    """Numbers the draft tree's nodes from 1 (clause D-4), and follows the prefix that the leader announces."""

    opening: m.Attach

    def __init__(self, told: Observation) -> None:
        super().__init__(told)
        self.announced = prompt_chain(self.opening.contract, self.opening.committed)
        """The verified prefix that the drafter has been sent."""
        self.added: Tokens = ()
        """The tokens that the last ADVANCE added to it."""
        self.nodes: dict[int, Node] = {}
        """The nodes that descend from the announced prefix, by number."""
        self.named: dict[bytes, Node] = {}
        """Draft tree nodes by short digest."""
        self.ends: list[int] = []
        """The length of the prefix that each node stands for. Number 1 comes first."""
        self.credits = [(told.at, self.opening.credit)]
        """Each credit that the leader granted, as (time, credit)."""
        self._position = self.announced.position
        """The last announced position. `announced` stays behind it once a `ref` has skipped unknown tokens."""
        self._bases = {self._position}
        self._orphans: dict[int, tuple[m.Propose, Tokens]] = {}
        """The PROPOSE and path of each node whose base was unknown. A leader must tolerate these (clause D-9)."""
        self._offered = self._offered_models()

    def check_opening(self, told: Observation) -> None:
        if told.by.judged and self.opening.width > 1 and not negotiated(told, Feature.TREES):
            raise Broken("D-15", told.by, "ATTACH asks for trees without the feature TREES", 1, self.opening.width)

    def take(self, told: Observation) -> None:
        match told.message:
            case m.Attached(model=model) if told.by.judged:
                offered = self._offered | self._offered_models()  # An OFFERS may have crossed the ATTACH.
                if model not in offered:
                    problem = "ATTACHED names a model that HELLO does not offer for this vocabulary"
                    raise Broken("D-2", told.by, problem, " or ".join(sorted(offered)), model)
            case m.Propose() as propose:
                self._propose(propose, told)
            case m.Advance() as advance:
                self._advance(advance, told)

    def _offered_models(self) -> set[str]:
        contract, hello = self.opening.contract, self.answerer.hello
        wanted = Role.DRAFTER, contract.vocabulary_size, contract.vocabulary_digest
        offers = hello.models if hello is not None else ()
        return {each.name for each in offers if (each.role, each.vocabulary_size, each.vocabulary_digest) == wanted}

    # ------------------------------------------------------------ the drafter

    def _propose(self, propose: m.Propose, told: Observation) -> None:
        base = self._base(propose, told)
        self._number(propose, base)
        if told.by.judged and propose.parents is not None and self.opening.width == 1:
            raise Broken("D-15", told.by, "PROPOSE has `parents` although `width` is 1", "a chain")
        if any(token >= self.opening.contract.vocabulary_size for token in propose.tokens):
            raise Broken("D-4", told.by, "PROPOSE has a token outside the vocabulary")
        if has_equal_siblings(propose):
            raise Broken("D-3", told.by, "PROPOSE has two sibling nodes with the same token")
        if self.opener in self.offenders:  # The drafter's prefix and credit are undefined.
            return
        if base is None:
            problem = "PROPOSE builds on a prefix that was neither announced on this channel nor proposed earlier"
            raise Broken("D-10", told.by, problem, "", (propose.position, propose.base), fields="position base")
        outstanding, credit = len(self.nodes), self._credit(told.at)
        if outstanding > credit:
            problem = f"a drafter has {outstanding} unverified draft tokens, more than the leader's limit (credit)"
            wanted = f"{credit} at most, by its credit"
            lowered = [at for (_, before), (at, _) in pairwise(self.credits) if before >= outstanding]
            if not lowered:  # No credit ever allowed this many, so no delay explains it.
                raise Broken("D-6", told.by, problem, wanted, outstanding)
            raise Broken.overdue("D-6", told, lowered[-1], problem, wanted, outstanding)

    def _base(self, propose: m.Propose, told: Observation) -> Node | None:
        """Return the node that a PROPOSE extends: an announced prefix or an earlier draft token."""
        was_announced = propose.position in self._bases or not told.by.judged
        if was_announced and self.announced.names(propose.position, propose.base):
            return Node(propose.position, self.announced.digest_at(propose.position), 0, None)
        known = self.named.get(propose.base)
        return known if known is not None and known.position == propose.position else None

    def _number(self, propose: m.Propose, base: Node | None) -> None:
        first = len(self.ends) + 1
        if base is None:
            paths: list[Tokens] = [()]
            for token, parent in zip(propose.tokens, parents_of(propose)):
                paths.append((*paths[parent], token))
            self._orphans.update((number, (propose, path)) for number, path in enumerate(paths[1:], first))
            self.ends += [propose.position + len(path) for path in paths[1:]]
            return
        tree = [base]
        for token, parent in zip(propose.tokens, parents_of(propose)):
            node = Node(tree[parent].position + 1, extend_digest(tree[parent].digest, token), token, tree[parent])
            self.named.setdefault(node.digest[:16], node)
            tree.append(node)
        self.nodes.update(enumerate(tree[1:], first))
        self.ends += [node.position for node in tree[1:]]
        self._prune()

    def _credit(self, now: float) -> int:
        """Return the largest credit that the drafter may still consider current, allowing for ADVANCE in flight."""
        for number in reversed(range(len(self.credits))):
            at = self.credits[number][0]
            if self.link.referee.outlasts(at, now, MAX_DELIVERY_S) or self.link.has_read(self.answerer, at, now):
                break
        return max(credit for _, credit in self.credits[number:])

    def _prune(self) -> None:
        """Drop the nodes that do not descend from the announced prefix. Parents have lower numbers than children."""
        reachable = {self.announced.digest}
        kept = {}
        for number, node in self.nodes.items():
            if node.parent is not None and node.parent.digest in reachable:
                reachable.add(node.digest)
                kept[number] = node
        self.nodes = kept

    # ------------------------------------------------------------ the leader

    def _advance(self, advance: m.Advance, told: Observation) -> None:
        """Check that an ADVANCE extends the announced prefix, and apply it."""
        path = self._path_to(advance.ref, told)
        wanted = (self.ends[advance.ref - 1] if advance.ref else self._position) + len(advance.tokens)
        if advance.position != wanted:
            problem = "ADVANCE's `position` is not the previous prefix length plus the tokens that it adds"
            raise Broken("D-7", told.by, problem, wanted, advance.position)
        self._position = advance.position
        if path is not None:
            self.added = (*path, *advance.tokens)
            self.announced.extend(self.added)
            self._bases.add(advance.position)
            self._prune()
        if advance.credit is not None:
            self.credits.append((told.at, advance.credit))

    def _path_to(self, ref: int, told: Observation) -> Tokens | None:
        """Return the tokens from the announced prefix to node ``ref``, or None if this channel lacks some of them."""
        announced = self.announced
        is_current = announced.position == self._position
        if not ref:
            return () if is_current else None
        if ref <= len(self.ends) and self.ends[ref - 1] > self._position:
            if not is_current:
                return None
            if (node := self.nodes.get(ref)) is not None:
                reverse = []
                while node is not None and node.position > announced.position:
                    reverse.append(node.token)
                    node = node.parent
                return tuple(reversed(reverse))
            if ref in self._orphans:
                propose, path = self._orphans[ref]
                behind = announced.position - propose.position
                if behind < 0:
                    return None
                is_on_path = announced.tokens_from(propose.position) == path[:behind]
                if is_on_path and announced.names(propose.position, propose.base):
                    return path[behind:]
        problem = "ADVANCE's `ref` names none of this drafter's draft tokens that extend the last announced prefix"
        raise Broken("D-7", told.by, problem, f"1 to {len(self.ends)}", ref)

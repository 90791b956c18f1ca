"""The sender rules of a commit channel: a valid group, and blocks that continue the voter's log (spec/quorum.md)."""

from __future__ import annotations

from functools import reduce

from conformance.referee._leader_state import prompt_digest
from conformance.referee._sender_rules import SenderRules
from conformance.referee._vote_tally import is_group, members_of
from conformance.referee.history import Broken, Observation
from dsdproto.prefix import extend_digest
from dsdproto.wire import messages as m


def _end(prepare: m.Prepare) -> int:
    return prepare.position + len(prepare.tokens)


class CommitRules(SenderRules):
    """Follows the log that one voter reported, and the blocks that its leader has added to it."""

    opening: m.Enlist

    def __init__(self, told: Observation) -> None:
        super().__init__(told)
        self._report: m.Enlisted | None = None
        self._blocks: dict[int, m.Prepare] = {}
        """Each PREPARE, by height."""
        self._last: m.Prepare | None = None

    def check_opening(self, told: Observation) -> None:
        enlist = self.opening
        members = members_of(enlist.group)
        if told.by.judged and not is_group(enlist.group):
            problem = "the group is not an odd number of distinct nodes"
            raise Broken("Q-1", told.by, problem, "", [each.hex()[:8] for each in members])
        if members[enlist.view % len(members)] != told.by.node:
            problem = f"a node asked to lead election term (view) {enlist.view}, which is reserved for another voter"
            raise Broken("Q-2", told.by, problem)
        if told.by.judged and told.to.node not in members:
            raise Broken("Q-11", told.by, "ENLIST to a node that is not in the group")
        if enlist.committed < len(enlist.contract.prompt):
            raise Broken("Q-17", told.by, "ENLIST's `committed` is less than the prompt length")

    def take(self, told: Observation) -> None:
        match told.message:
            case m.Enlisted() as report:
                self._report = self._report or report
            case m.Prepare() as prepare:
                self._prepare(prepare, told)
            case m.Commit() as commit if told.by.judged:
                self._commit(commit, told)

    def _prepare(self, prepare: m.Prepare, told: Observation) -> None:
        report, last, contract = self._report, self._last, self.opening.contract
        if report is None:
            raise Broken("Q-30", told.by, "PREPARE before ENLISTED")
        if prepare.view != self.opening.view:
            problem = "PREPARE has a different election term (`view`) than the ENLIST that opened its channel"
            raise Broken("Q-21", told.by, problem, self.opening.view, prepare.view)
        position, base = (_end(last), last.digest) if last else (report.committed, prepare.base)
        if last is None and position == len(contract.prompt):
            base = prompt_digest(contract)
        if prepare.position != position or (told.by.judged and prepare.base != base):
            problem = "PREPARE does not start at the end of the previous one or, if first, of the voter's committed log"
            got = prepare.position, prepare.base
            raise Broken("Q-33", told.by, problem, (position, base), got, fields="position base")
        if last is not None and prepare.height <= last.height:
            problem = "PREPARE's block number (`height`) did not increase"
            raise Broken("Q-32", told.by, problem, f"above {last.height}", prepare.height)
        digest = self._digest_at(_end(prepare), prepare, told)
        if digest != prepare.digest:
            problem = "PREPARE's `digest` is not the hash of the prefix plus its tokens"
            raise Broken("Q-25", told.by, problem, digest, prepare.digest)
        self._blocks[prepare.height] = self._last = prepare

    def _commit(self, commit: m.Commit, told: Observation) -> None:
        """Check that the voter has the block. One PREPARE that catches a voter up holds several."""
        report, last = self._report, self._last
        if report is None:
            return
        height, end = (last.height, _end(last)) if last else (report.height, report.position)
        if commit.view != self.opening.view or commit.height > height or commit.position > end:
            wanted = f"view {self.opening.view}, up to height {height} and position {end}"
            raise Broken("Q-39", told.by, "COMMIT names a block that this voter was not sent", wanted)
        if (block := self._blocks.get(commit.height)) is not None:
            matches = (commit.position, commit.digest) == (_end(block), block.digest)
        else:
            holders = (each for each in self._blocks.values() if each.position <= commit.position <= _end(each))
            block = next(holders, None)
            matches = block is None or commit.digest == self._digest_at(commit.position, block, told)
        if not matches:
            raise Broken("Q-39", told.by, "the prefix in COMMIT does not match the tokens that this voter was sent")

    def _digest_at(self, position: int, prepare: m.Prepare, told: Observation) -> bytes:
        """Return the digest that a PREPARE's base and tokens lead to at ``position``."""
        tokens = prepare.tokens[: position - prepare.position]
        channel = self.link.seats.get(told.channel)
        if channel is not None and channel.lead is not None:  # The session caches the digests of long logs.
            return channel.lead.digest_after(prepare.position, prepare.base, tokens)
        return reduce(extend_digest, tokens, prepare.base)

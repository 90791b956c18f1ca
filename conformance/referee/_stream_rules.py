"""The sender rules of a channel on which a client reads a stream from a leader or voter (sections 11 and 16.9)."""

from __future__ import annotations

from functools import reduce

from conformance.referee._leader_state import prompt_digest
from conformance.referee._sender_rules import SenderRules, negotiated
from conformance.referee._vote_tally import is_group, members_of
from conformance.referee.history import Broken, Observation
from dsdproto.prefix import extend_digest
from dsdproto.registry import CommitProfile, Feature
from dsdproto.wire import messages as m


class _StreamRules(SenderRules):
    """OPENED, BLOCK and END form one sequence without gaps (section 11)."""

    def __init__(self, told: Observation, position: int, digest: bytes) -> None:
        super().__init__(told)
        self.position = position
        self.digest = digest
        self.opened = self.wants_end = False

    def take(self, told: Observation) -> None:
        match told.message:
            case m.Close():
                self.wants_end = True
            case m.Opened() as opened:
                self.opened = True
                self.check_opened(opened, told)
            case m.Block() as block:
                if not self.opened:
                    raise Broken("CH-7", told.by, "BLOCK before OPENED")
                if block.position != self.position:
                    raise Broken("S-8", told.by, "a BLOCK does not start where the previous one ended", self.position)
                self.check_block(block, told)
                self.position += len(block.tokens)
                self.digest = reduce(extend_digest, block.tokens, self.digest)
            case m.End() as end:
                if told.by.judged and not (self.opened or self.wants_end):
                    raise Broken("CH-7", told.by, "END before OPENED, although the client has not sent CLOSE")
                wanted, got = (self.position, self.digest), (end.position, end.digest)
                if got != wanted:
                    problem = "END does not match the prefix formed by the blocks"
                    raise Broken("S-10", told.by, problem, wanted, got, fields="position digest")
                self.check_end(end, told)

    def check_opened(self, opened: m.Opened, told: Observation) -> None:
        raise NotImplementedError

    def check_block(self, block: m.Block, told: Observation) -> None:
        raise NotImplementedError

    def check_end(self, end: m.End, told: Observation) -> None:
        raise NotImplementedError


class LeaderStreamRules(_StreamRules):
    opening: m.Open

    def __init__(self, told: Observation) -> None:
        contract = told.message.contract
        super().__init__(told, len(contract.prompt), prompt_digest(contract))
        self.drafters: dict[int, bytes] = {}
        """Node ids by drafter number."""

    def check_opened(self, opened: m.Opened, told: Observation) -> None:
        contract = self.opening.contract
        if opened.position != self.position:
            raise Broken("S-7", told.by, "`position` of OPENED is not the end of the prompt", self.position)
        if contract.model not in ("", opened.model) or contract.profile not in (None, opened.profile):
            problem = "OPENED names a different model or numeric profile than the client requested"
            raise Broken("S-14", told.by, problem, (contract.model, contract.profile), fields="model profile")
        quorum = contract.commit_profile == CommitProfile.QUORUM
        if (opened.group is not None) != quorum or (opened.view is not None) != quorum:
            problem = "OPENED must have `group` and `view` if and only if the commit profile is `quorum`"
            raise Broken("Q-1", told.by, problem)
        if opened.group is not None and not (is_group(opened.group) and opened.group.startswith(told.by.node)):
            problem = "the group is not an odd number of distinct nodes with the leader first"
            raise Broken("Q-1", told.by, problem, "", [each.hex()[:8] for each in members_of(opened.group)])

    def check_block(self, block: m.Block, told: Observation) -> None:
        vocabulary_size = self.opening.contract.vocabulary_size
        if max(block.tokens) >= vocabulary_size:
            raise Broken("S-8", told.by, "BLOCK has a token outside the vocabulary", vocabulary_size)
        for entry in block.drafters or ():
            if self.drafters.setdefault(entry.number, entry.node_id) != entry.node_id:
                raise Broken("S-18", told.by, f"BLOCK reuses drafter number {entry.number} for another drafter")
        if told.by.judged:
            wanted = bool(self.opening.origins) and negotiated(told, Feature.ORIGINS)
            if (block.origins is not None) != wanted:
                raise Broken("S-18", told.by, "BLOCK must have `origins` if and only if OPEN requested them", wanted)
            if unknown := sorted(set(block.origins or b"") - {0, *self.drafters}):
                raise Broken("S-18", told.by, f"`origins` uses number {unknown[0]}, which `drafters` did not announce")

    def check_end(self, end: m.End, told: Observation) -> None:
        stats = end.stats
        if told.by.judged and stats is not None and stats.drafted != stats.accepted + sum(stats.waste):
            problem = "in END's `stats`, `drafted` is not `accepted` plus the sum of `waste`"
            raise Broken("S-19", told.by, problem, f"{stats.accepted} + {stats.waste}", stats.drafted)


class VoterStreamRules(_StreamRules):
    def __init__(self, told: Observation) -> None:
        super().__init__(told, told.message.position, told.message.digest)

    def check_opened(self, opened: m.Opened, told: Observation) -> None:
        if opened.position != self.position:
            raise Broken("Q-50", told.by, "`position` of OPENED is not that of RESUME", self.position, opened.position)
        if opened.group is None or opened.view is None:
            raise Broken("Q-50", told.by, "OPENED from a voter must have `group` and `view`")

    def check_block(self, block: m.Block, told: Observation) -> None:
        if block.origins is not None or block.drafters is not None:
            raise Broken("Q-54", told.by, "a voter sent a BLOCK with `origins`")

    def check_end(self, end: m.End, told: Observation) -> None:
        if end.stats is not None:
            raise Broken("Q-54", told.by, "a voter sent END with `stats`")

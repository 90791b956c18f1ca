"""The sender rules of a verify channel: rounds in order, on one prefix, with consistent verdicts (section 14)."""

from __future__ import annotations

from conformance.referee._leader_state import Tokens, finish_of, prompt_chain
from conformance.referee._sender_rules import SenderRules, has_equal_siblings, parents_of
from conformance.referee.history import Broken, Observation
from dsdproto.wire import messages as m


class VerifyRules(SenderRules):
    """Follows the verifier's prefix, which each VERDICT and FOLLOW extends by the tokens that it names (clause V-4)."""

    opening: m.Assign

    def __init__(self, told: Observation) -> None:
        super().__init__(told)
        self.prefix = prompt_chain(self.opening.contract, self.opening.committed)
        self.added: Tokens = ()
        """The tokens that the last VERDICT named."""
        self.finished = False
        """Whether a VERDICT has ended the stream."""
        self._assigned: m.Assigned | None = None
        self._round = 0
        self._unanswered: m.Verify | None = None
        self._is_prefix_known = True
        """False after a VERDICT whose `accepted` names no tokens."""

    def take(self, told: Observation) -> None:
        match told.message:
            case m.Assigned() as assigned:
                self._assigned = self._assigned or assigned
            case m.Verify() as verify:
                self._verify(verify, told)
            case m.Follow() as follow:
                self._follow(follow, told)
            case m.Verdict() as verdict:
                self._verdict(verdict, told)

    def _finish_at(self, position: int, last: int) -> int | None:
        max_context = self._assigned.max_context if self._assigned is not None else None
        return finish_of(self.opening.contract, position, last, max_context)

    @property
    def _has_ended(self) -> bool:
        return self._finish_at(self.prefix.position, self.prefix.last) is not None

    # ------------------------------------------------------------ the leader

    def _verify(self, verify: m.Verify, told: Observation) -> None:
        if self._unanswered is not None:
            raise Broken("V-3", told.by, f"VERIFY before the VERDICT of round {self._round}")
        self._round += 1
        self._unanswered = verify
        if verify.round != self._round:
            raise Broken("V-2", told.by, "`round` did not increase by one", self._round, verify.round)
        if self._assigned is None:
            raise Broken("V-1", told.by, "VERIFY before ASSIGNED")
        depths = [0]
        for parent in parents_of(verify):
            depths.append(depths[parent] + 1)
        for problem, valid in (
            ("more nodes than `max_nodes` of ASSIGNED", len(verify.tokens) <= self._assigned.max_nodes),
            ("a path beyond `max_context`", verify.position + max(depths) <= self._assigned.max_context),
            ("two sibling nodes with the same token", not has_equal_siblings(verify)),
            ("a token outside the vocabulary", max(verify.tokens, default=0) < self.opening.contract.vocabulary_size),
        ):
            if not valid:
                raise Broken("V-5", told.by, f"VERIFY has {problem}")
        if self.finished or (told.by.judged and self._has_ended):
            raise Broken("V-3", told.by, "VERIFY after the end of the stream", "RELEASE")
        self._check_base(verify, "V-4", "VERIFY", told)

    def _follow(self, follow: m.Follow, told: Observation) -> None:
        self._check_base(follow, "V-14", "FOLLOW", told)
        for token in follow.tokens:
            if told.by.judged and self._has_ended:
                raise Broken("V-14", told.by, "FOLLOW continues past the end of the stream", "RELEASE")
            self.prefix.append(token)

    def _check_base(self, request: m.Verify | m.Follow, clause: str, name: str, told: Observation) -> None:
        wanted, got = (self.prefix.position, self.prefix.short), (request.position, request.base)
        if self._is_prefix_known and got != wanted:
            problem = f"{name}'s `position` or prefix hash (`base`) does not match the tokens that the verifier has"
            raise Broken(clause, told.by, problem, wanted, got, fields="position base")

    # ------------------------------------------------------------ the verifier

    def _verdict(self, verdict: m.Verdict, told: Observation) -> None:
        verify, self._unanswered = self._unanswered, None
        if self.opener in self.offenders:  # The verifier's state is undefined.
            return
        base = self.prefix.position
        if verify is not None:
            self._extend(verify, verdict)
        if verify is None or verdict.round != verify.round:
            raise Broken("V-2", told.by, "VERDICT without a matching VERIFY", verify and verify.round)
        if verdict.accepted > len(verify.tokens):
            problem = "VERDICT's `accepted` is not an index into the draft tree of the VERIFY"
            raise Broken("V-6", told.by, problem, len(verify.tokens), verdict.accepted)
        tokens, vocabulary_size = self.added, self.opening.contract.vocabulary_size
        if told.by.judged and max(tokens, default=vocabulary_size) >= vocabulary_size:
            raise Broken("V-6", told.by, "VERDICT is empty or has an invalid token", f"below {vocabulary_size}", tokens)
        if self.prefix.short != verdict.digest:
            problem = "VERDICT's `digest` is not the hash of the prefix plus the accepted and sampled tokens"
            raise Broken("V-6", told.by, problem, self.prefix.short)
        for number, token in enumerate(tokens, 1):
            wanted, got = self._finish_at(base + number, token), verdict.finish if number == len(tokens) else None
            if got != wanted:
                problem = f"`finish` of VERDICT does not match the token at position {base + number - 1}"
                raise Broken("V-6", told.by, problem, wanted, got)
        self._check_guesses(verify, verdict, told)
        self.finished = verdict.finish is not None

    def _check_guesses(self, verify: m.Verify, verdict: m.Verdict, told: Observation) -> None:
        guesses, scores = verdict.guesses or (), verdict.guess_scores
        allowed = (verify.guesses or 0) if verdict.finish is None else 0
        for problem, valid in (
            (f"more than {allowed} `guesses`", len(guesses) <= allowed),
            ("a guess outside the vocabulary", max(guesses, default=0) < self.opening.contract.vocabulary_size),
            ("`guess_scores` that do not match its `guesses`", scores is None or len(scores) == len(guesses)),
        ):
            if not valid:
                raise Broken("GS-2", told.by, f"VERDICT has {problem}")

    def _extend(self, verify: m.Verify, verdict: m.Verdict) -> None:
        if verdict.accepted > len(verify.tokens):
            self._is_prefix_known = False
            return
        path: list[int] = []
        node, parents = verdict.accepted, parents_of(verify)
        while node:
            path.append(verify.tokens[node - 1])
            node = parents[node - 1]
        sampled = () if verdict.token is None else (verdict.token,)
        self.added = (*reversed(path), *sampled, *(verdict.forced or ()))
        self.prefix.extend(self.added)

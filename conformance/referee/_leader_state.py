"""Session state that the conformance suite reconstructs from observed traffic, to detect a leader's violations."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache, reduce

from conformance.referee._vote_tally import VoteTally, members_of
from conformance.referee.history import Broken, ChannelView, Observation, Party
from dsdproto.prefix import PrefixChain, contract_digest, extend_digest
from dsdproto.registry import Feature, Finish, Role
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Contract, End, Open, Opened

Tokens = tuple[int, ...]
NO_PROFILE = bytes(32)
CHECKPOINT_TOKENS = 1000
"""Hash chains are cached at multiples of this many tokens after the prompt."""


@lru_cache(maxsize=512)
def first_digest(contract: Contract) -> bytes:
    """Return the digest of the request, d(0), with which the hash chain over its tokens starts (clause S-2)."""
    return contract_digest(encode_payload(contract))


@lru_cache(maxsize=32)  # Each channel of a session needs the chain, and hashing a long one stalls all concurrent cases.
def _checkpoint(contract: Contract, tokens: Tokens) -> PrefixChain:
    return PrefixChain(first_digest(contract), (*contract.prompt, *tokens))


def prompt_chain(contract: Contract, tokens: Tokens = ()) -> PrefixChain:
    """Return a new hash chain over the contract's prompt, followed by ``tokens``."""
    cached = len(tokens) - len(tokens) % CHECKPOINT_TOKENS
    chain = _checkpoint(contract, tokens[:cached]).copy()
    chain.extend(tokens[cached:])
    return chain


def prompt_digest(contract: Contract) -> bytes:
    """Return the digest of the prefix that is the contract's prompt."""
    return _checkpoint(contract, ()).digest


def finish_of(contract: Contract, position: int, last: int, max_context: int | None = None) -> int | None:
    """Return the finish reason if the token before ``position`` ends the stream, or None (clause S-9)."""
    length = position - len(contract.prompt)
    if length > 0 and last in contract.stop_tokens:
        return Finish.STOP_TOKEN
    if length >= contract.max_tokens:
        return Finish.LENGTH
    return Finish.CONTEXT_FULL if max_context is not None and position >= max_context else None


@dataclass(eq=False)
class Stream:
    """The state of a session across all its leaders: what clients requested and what they were sent."""

    contract: Contract
    sent: PrefixChain
    """The longest prefix sent to any client."""
    asked: Open | None = None
    """The session's OPEN, or None if it was not observed."""
    max_drafters: int | None = None
    """The client's limit on drafters, or None if unknown."""
    followers: int = 0
    group: bytes | None = None
    model: str | None = None
    """The model in the first ENLIST, the message with which a leader recruits a voter."""
    finish: int | None = None
    """The committed finish reason, as reported by a leader or voter."""
    opened: Opened | None = None
    """The first leader's answer to the session's OPEN."""
    end: End | None = None
    """The first END that a node under test sent at the end of the stream."""

    def deliver(self, base: int, tokens: Tokens, told: Observation, clause: str) -> None:
        """Record that a BLOCK message delivered ``tokens`` to a client, starting at position ``base``.

        Raise Broken if it contradicts tokens that any client received (clauses K-4, Q-51).
        """
        known = self.sent.tokens_from(base)[: len(tokens)] if base <= self.sent.position else ()
        if known != tokens[: len(known)]:
            problem = f"a BLOCK at position {base} contradicts tokens that a client was sent earlier"
            raise Broken(clause, told.by, problem, known, tokens)
        if base + len(known) == self.sent.position:
            self.sent.extend(tokens[len(known) :])

    def check_end(self, told: Observation) -> None:
        """Raise Broken if this END differs from one that another reader of the stream received (clause Q-37)."""
        if told.by.judged and self.opened is not None:
            first = self.end = self.end or told.message
            wanted, got = ((end.finish, end.digest) for end in (first, told.message))
            if got != wanted:
                raise Broken("Q-37", told.by, "two readers get different END", wanted, got, fields="finish digest")


@dataclass(eq=False)
class LeaderSession:
    """The state of one session at one leader process, in one view (leadership term)."""

    leader: Party
    stream: Stream
    outlasts: Callable[[float, float], bool]
    """Returns whether more than the grace period for reordered messages lies between two times."""
    view: int = 0
    verified: PrefixChain = field(init=False)
    """The prompt plus all tokens that verifiers returned to this leader."""
    told: int = field(init=False)
    """The position up to which the leader has shown that it knows the verified prefix."""
    finish: int | None = None
    """The finish reason of the last verdict."""
    target: tuple[str, bytes] | None = None
    """The model and profile that produce the tokens, from OPENED or ENLIST (clause L-5)."""
    opened: Opened | None = None
    opened_at: float = 0.0
    count: VoteTally = field(default_factory=VoteTally)
    """The vote tally, under `quorum`."""
    promises: set[bytes] = field(default_factory=set)
    """Node ids of the voters that have answered ENLIST."""
    seats: list[ChannelView] = field(default_factory=list)
    """All of the leader's channels for the session, open or closed."""
    over: str = ""
    """The reason that the leader must release all of the session's peers, or "" while it is active."""
    over_by: str = "L-13"
    """The clause that requires the release."""
    over_at: float = 0.0
    over_told: Observation | None = None
    """The message that informed the leader, if it had no other way to know."""
    void: bool = False
    """Set after a violation, deliberate or not. Nothing that follows in this session is reported."""

    def __post_init__(self) -> None:
        # A new leader continues from the committed prefix, and clients were sent no more than that (clause Q-31).
        self.verified = self.stream.sent.copy() if self.view else prompt_chain(self.stream.contract)
        self.told = len(self.stream.contract.prompt)

    @property
    def contract(self) -> Contract:
        return self.stream.contract

    @property
    def watched(self) -> bool:
        """Whether all of the leader's verifier traffic is observed. Roles on one node communicate without frames."""
        return self.leader.whole and not self.leader.has(Role.VERIFIER)

    @property
    def founded(self) -> bool:
        """Whether a majority has answered ENLIST, counting the leader's own voter (clause Q-30)."""
        return len(self.promises) >= len(members_of(self.stream.group or b"")) // 2

    @property
    def voted(self) -> bool:
        """Whether every proposed block has a majority, so that progress depends only on the leader."""
        members = len(members_of(self.stream.group or b""))
        return members > 1 and self.founded and self.count.committed(members) >= max(self.count.blocks, default=0)

    def goes_to(self, told: Observation) -> None:
        """Raise Broken if the leader may not add a verifier (ASSIGN) or drafter (ATTACH) with this message."""
        self.check_active(told, "ASSIGN or ATTACH is still sent")
        if told.by.judged and self.stream.asked and not self.over and told.message.contract != self.contract:
            raise Broken("S-12", told.by, "`contract` differs from that in OPEN", self.contract, told.message.contract)
        # A missing majority is provable only if all of the leader's links are observed.
        if self.view and self.leader.whole and not self.founded:  # In view 0 the prefix is known: it is the prompt.
            raise Broken("Q-30", told.by, "ASSIGN or ATTACH before a majority has answered ENLIST")

    def suits(self, party: Party) -> bool:
        """Return whether ``party`` offers the session's target model, and the features that it uses (L-1, L-5)."""
        contract, request = self.contract, self.stream.asked
        is_used = {
            Feature.PARAMETERS: contract.parameters is not None,
            Feature.IMAGES: contract.images is not None,
            Feature.LOGPROBS: request is not None and request.logprobs is not None,
            Feature.RECEIPTS: request is not None and bool(request.receipt),
        }
        if party.hello is None or any(used and each not in party.hello.features for each, used in is_used.items()):
            return False
        vocabulary = Role.VERIFIER, contract.vocabulary_size, contract.vocabulary_digest
        for offer in party.hello.models:
            name_ok = self.target is None or offer.name == self.target[0]
            profile_ok = self.target is None or self.target[1] in (NO_PROFILE, offer.profile)
            if (offer.role, offer.vocabulary_size, offer.vocabulary_digest) == vocabulary and name_ok and profile_ok:
                return contract.model in ("", offer.name) and contract.profile in (None, offer.profile)
        return False

    def end(self, at: float, why: str, clause: str = "L-13", told: Observation | None = None) -> None:
        """Record the first reason that obliges the leader to release the session's peers."""
        if not self.over:
            self.over, self.over_by, self.over_at, self.over_told = why, clause, at, told

    @property
    def stood_in_vain(self) -> bool:
        """Whether the leader abandoned a takeover before proposing a block. The view may still be free (Q-30)."""
        return self.view > 0 and bool(self.over) and not self.count.blocks

    def is_over(self, now: float) -> bool:
        """Return whether the leader must know by ``now`` that it has to release the session's peers."""
        event = self.over_told
        read = event is not None and event.link.has_read(event.to, event.at, now)
        return bool(self.over) and (read or self.outlasts(self.over_at, now))

    def check_active(self, told: Observation, action: str, clause: str = "") -> None:
        """Raise Broken if the leader sent this message although it must know that the session is over."""
        if self.is_over(told.at) and told.link.sound:
            raise Broken.overdue(clause or self.over_by, told, self.over_at, f"{self.over}, but {action}")

    def verdict(self, base: int, tokens: Tokens, finish: int | None) -> None:
        """Record a verifier's tokens. If a verdict was lost in transit, the next verifier repeats its tokens."""
        if base < self.verified.position:
            known = self.verified.tokens_from(base)
            if known[: len(tokens)] == tokens[: len(known)]:
                tokens = tokens[len(known) :]
            else:
                self.verified.truncate(base)
        self.verified.extend(tokens)
        self.finish = finish

    def say(self, base: int, tokens: Iterable[int], told: Observation, clause: str, what: str) -> None:
        """Check the leader's claim that ``tokens`` follow the first ``base`` tokens of the verified prefix."""
        tokens = tuple(tokens)
        if base > self.verified.position:
            return  # Observation began in the middle of the stream.
        known = self.verified.tokens_from(base)[: len(tokens)]
        if known != tokens[: len(known)]:
            at = next(i for i, pair in enumerate(zip(known, tokens)) if pair[0] != pair[1])
            problem = f"the token at position {base + at} in {what} differs from the verified one"
            raise Broken(clause, self.leader, problem, known[at], tokens[at])
        if len(tokens) > len(known):
            if self.watched and self.view == 0:
                problem = f"{what} extends to position {base + len(tokens)}, but only {base + len(known)} are verified"
                raise Broken(clause, self.leader, problem, known, tokens)
            if self._is_long_block(base, tokens):
                self.verified = self._chain_with(base, tokens)
            else:
                self.verified.extend(tokens[len(known) :])
        self.told = max(self.told, base + len(tokens))

    def digest_after(self, base: int, digest: bytes, tokens: Tokens) -> bytes:
        """Return the digest that ``tokens`` lead to from ``digest``, which the leader claims for position ``base``."""
        if self._is_long_block(base, tokens) and self.verified.names(base, digest):
            return self._chain_with(base, tokens).digest
        return reduce(extend_digest, tokens, digest)

    def _is_long_block(self, base: int, tokens: Tokens) -> bool:
        """Return whether to use the cache. A new leader sends a whole log at once, while its voters' timeout runs."""
        return len(tokens) >= CHECKPOINT_TOKENS and base >= len(self.contract.prompt)

    def _chain_with(self, base: int, tokens: Tokens) -> PrefixChain:
        return prompt_chain(self.contract, self.verified.tokens[len(self.contract.prompt) : base] + tokens)

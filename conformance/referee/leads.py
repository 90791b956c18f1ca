"""What a leader has told others of a session, and what it was told: all of it has to agree."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache

from conformance.referee.counting import Count, members_of
from conformance.referee.history import SLACK, Broken, Party, SeatView, Told
from dsdproto.prefix import PrefixChain, contract_digest
from dsdproto.registry import Finish, Role
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Contract, Open, Opened

Tokens = tuple[int, ...]
NO_PROFILE = bytes(32)


@lru_cache(maxsize=512)
def first_digest(contract: Contract) -> bytes:
    """d(0) (clause S-2)."""
    return contract_digest(encode_payload(contract))


def prompt_of(contract: Contract) -> PrefixChain:
    return PrefixChain(first_digest(contract), contract.prompt)


def finish_of(contract: Contract, position: int, last: int, max_context: int | None = None) -> int | None:
    """Why a stream ends with the token before ``position`` (clause S-9)."""
    length = position - len(contract.prompt)
    if length > 0 and last in contract.stop_tokens:
        return Finish.STOP_TOKEN
    if length >= contract.max_tokens:
        return Finish.LENGTH
    return Finish.CONTEXT_FULL if max_context is not None and position >= max_context else None


@dataclass(eq=False)
class Stream:
    """A session across its leaders: what its clients were sent, and what they asked for."""

    contract: Contract
    sent: PrefixChain
    """the longest prefix that any client was sent"""
    asked: Open | None = None
    """None: no OPEN was seen"""
    max_drafters: int | None = None
    """that the client allows; None: no OPEN was seen"""
    followers: int = 0
    group: bytes | None = None
    model: str | None = None
    """of the first ENLIST"""
    finish: int | None = None
    """committed, as a leader or voter told"""

    def deliver(self, base: int, tokens: Tokens, told: Told, clause: str) -> None:
        """A BLOCK: it must not contradict what any client has (clauses K-4, Q-51)."""
        there = self.sent.tokens_from(base)[: len(tokens)] if base <= self.sent.position else ()
        if there != tokens[: len(there)]:
            said = f"a BLOCK holds other tokens from position {base} on than a client was sent before"
            raise Broken(clause, told.by, said, there, tokens)
        if base + len(there) == self.sent.position:
            self.sent.extend(tokens[len(there) :])


@dataclass(eq=False)
class Lead:
    """One run of a leader with one session, in one view."""

    leader: Party
    stream: Stream
    slowness: Callable[[], float]
    view: int = 0
    verified: PrefixChain = field(init=False)
    """prompt, and all that verifiers said to this leader"""
    told: int = field(init=False)
    """so much of it the leader has shown to know"""
    finish: int | None = None
    """of the last verdict"""
    target: tuple[str, bytes] | None = None
    """model and profile that tokens come from, as OPENED or ENLIST said (clause L-5)"""
    opened: Opened | None = None
    opened_at: float = 0.0
    count: Count = field(default_factory=Count)
    """under `quorum`"""
    promises: set[bytes] = field(default_factory=set)
    """voters that have answered ENLIST"""
    seats: list[SeatView] = field(default_factory=list)
    """all channels that the leader has, or had, for the session"""
    over: str = ""
    """why the leader has to let go of everybody; empty: it has not"""
    over_by: str = "L-13"
    """the clause that says so"""
    over_at: float = 0.0
    over_told: Told | None = None
    """what the leader was told then, if it need not know otherwise"""
    void: bool = False
    """somebody broke a rule on purpose, or was told of it: what follows is not held against anybody"""

    def __post_init__(self) -> None:
        # Who takes over goes on from what was committed, and a client was sent no more than that (clause Q-31).
        self.verified = self.stream.sent.copy() if self.view else prompt_of(self.stream.contract)
        self.told = len(self.stream.contract.prompt)

    @property
    def contract(self) -> Contract:
        return self.stream.contract

    @property
    def watched(self) -> bool:
        """Whether all that its verifiers say is in the history. Roles of one node talk without frames."""
        return self.leader.whole and not self.leader.has(Role.VERIFIER)

    @property
    def founded(self) -> bool:
        """Whether a majority takes part, the leader's own voter counted as one (clause Q-30)."""
        return len(self.promises) >= len(members_of(self.stream.group or b"")) // 2

    @property
    def voted(self) -> bool:
        """Whether nothing that was proposed waits for votes, so that the leader alone has to go on."""
        members = len(members_of(self.stream.group or b""))
        return members > 1 and self.founded and self.count.committed(members) >= max(self.count.blocks, default=0)

    def goes_to(self, told: Told) -> None:
        """The session is given to a verifier or drafter. Raises :class:`Broken` where nobody may get it."""
        if self.is_over(told.at):
            raise Broken(self.over_by, told.by, f"{self.over}, and somebody else is given the session", timed=True)
        if told.by.judged and self.stream.asked and not self.over and told.message.contract != self.contract:
            raise Broken("S-12", told.by, "`contract` is not as in OPEN", self.contract, told.message.contract)
        if self.view and self.leader.whole and not self.founded:  # at first the prefix is known: it is the prompt
            raise Broken("Q-30", told.by, "the session is given away before a majority has answered ENLIST")

    def suits(self, party: Party) -> bool:
        """Whether it offers the target that the session's tokens come from (clauses L-1, L-5)."""
        contract = self.contract
        vocabulary = Role.VERIFIER, contract.vocabulary_size, contract.vocabulary_digest
        for offer in party.hello.models if party.hello is not None else ():
            named = self.target is None or offer.name == self.target[0]
            same = self.target is None or self.target[1] in (NO_PROFILE, offer.profile)
            if (offer.role, offer.vocabulary_size, offer.vocabulary_digest) == vocabulary and named and same:
                return contract.model in ("", offer.name) and contract.profile in (None, offer.profile)
        return False

    def end(self, at: float, why: str, clause: str = "L-13", told: Told | None = None) -> None:
        if not self.over:
            self.over, self.over_by, self.over_at, self.over_told = why, clause, at, told

    @property
    def stood_in_vain(self) -> bool:
        """Whether it gave a takeover up before it proposed a block: then the view may still be free (clause Q-30)."""
        return self.view > 0 and bool(self.over) and not self.count.blocks

    def is_over(self, now: float) -> bool:
        """Whether the leader knows by now that it has to let go of everybody."""
        told = self.over_told
        read = told is not None and told.link.has_read(told.to, told.at, now)
        return bool(self.over) and (read or now > self.over_at + SLACK * self.slowness())

    def verdict(self, base: int, tokens: Tokens, finish: int | None) -> None:
        """A verifier's tokens. Those of one verdict that was lost on its way are said once more, by the next one."""
        if base < self.verified.position:
            there = self.verified.tokens_from(base)
            if there[: len(tokens)] == tokens[: len(there)]:
                tokens = tokens[len(there) :]
            else:
                self.verified.truncate(base)
        self.verified.extend(tokens)
        self.finish = finish

    def say(self, base: int, tokens: Iterable[int], told: Told, clause: str, what: str) -> None:
        """The leader tells somebody that ``tokens`` follow the first ``base`` ones of the verified prefix."""
        tokens = tuple(tokens)
        if base > self.verified.position:
            return  # of a stream that was joined in the middle
        there = self.verified.tokens_from(base)[: len(tokens)]
        if there != tokens[: len(there)]:
            at = next(i for i, pair in enumerate(zip(there, tokens)) if pair[0] != pair[1])
            said = f"{what} has another token at position {base + at} than was verified there"
            raise Broken(clause, self.leader, said, there[at], tokens[at])
        if len(tokens) > len(there):
            if self.watched and self.view == 0:
                said = f"{what} goes on to position {base + len(tokens)}, and verifiers have said {base + len(there)}"
                raise Broken(clause, self.leader, said, there, tokens)
            self.verified.extend(tokens[len(there) :])
        self.told = max(self.told, base + len(tokens))

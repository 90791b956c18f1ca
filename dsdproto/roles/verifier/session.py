"""What a verifier keeps of each session, and of the forward that is under way."""

from __future__ import annotations

from dataclasses import dataclass

from dsdproto.effects import Key
from dsdproto.identity import stretch_payload
from dsdproto.prefix import PrefixChain
from dsdproto.roles.signing import Notary
from dsdproto.roles.verifier.followers import Follower
from dsdproto.roles.work import PipelineItem, ScoreItem
from dsdproto.sampling.grammar import GrammarMatcher
from dsdproto.session import parents_of
from dsdproto.wire.messages import Contract, Verify
from dsdproto.wire.parameters import Parameters

RETURN_GAIN = 0.25


@dataclass(slots=True)
class Session:
    """One channel of a leader."""

    key: Key
    contract: Contract
    chain: PrefixChain
    since: float
    """when its leader got it"""
    nodes: int
    """largest tree of a request"""
    cached: int = 0
    round: int = 0
    pending: Verify | None = None
    pending_since: float = 0.0
    in_job: bool = False
    answered: float | None = None
    """when the last VERDICT was sent, until the next VERIFY"""
    returns: float | None = None
    """seconds from a VERDICT to the next VERIFY, usually"""
    ended: bool = False
    assigned: bool = False
    """ASSIGNED was sent"""
    entered: float = 0.0
    away: bool = False
    """its room was given away while nobody asked for it"""
    idle_since: float | None = None
    told: tuple[float, int, int] = (0.0, 0, 0)
    domain: bytes | None = None
    sources: bytes | None = None
    """node ids of verifiers that may have its state"""
    kept: bool = False
    """its prefix outlives it"""
    shared: tuple[Key, int] | None = None
    """who is reading what both begin with, and how long that is"""
    parameters: Parameters | None = None
    logprobs: int | None = None
    """of ASSIGN"""
    notary: Notary | None = None
    """signs its verdicts, where they are wanted signed"""
    verifies_from: int | None = None
    """position of the first VERIFY since others verified the session (clause V-24)"""
    opening: bool = False
    """its grammar is being opened: ASSIGNED waits for that (clause S-PAR-8)"""
    matcher: GrammarMatcher | None = None
    begins: tuple[int, ...] = ()
    """with what every text of its grammar begins"""
    invited: bool = False
    """it has, or had, room: ASSIGNED waits for nothing else"""
    prefilled: int = 0
    """positions that prefills have computed for it here; the rest of ``cached`` came from others (clause V-26)"""
    piped: int = 0
    """positions that stages have helped to compute, and that it has yet to take over"""
    leader: bytes = b""
    """node id"""
    assist: int | None = None
    """of ASSIGN: who may help with its prefill (clause PF-5)"""
    assisted_runs: int = 0
    """times that other machines have begun to help with its prefill"""

    def asked(self, now: float) -> None:
        """A VERIFY came."""
        if self.answered is not None:
            took = now - self.answered
            self.returns = took if self.returns is None else self.returns + RETURN_GAIN * (took - self.returns)
            self.answered = None

    @property
    def front(self) -> tuple[Key, int] | None:
        """The earlier name of :attr:`shared`."""
        return self.shared

    @property
    def scope(self) -> bytes:
        """Whose state it is, in the names of its blocks (clause ST-14)."""
        return self.domain or self.chain.digest_at(0)

    @property
    def progress(self) -> int:
        """Positions that its leader is told of."""
        return max(self.cached, self.piped)

    @property
    def covered(self) -> int:
        """Leading positions that need not be fetched: they are computed, or another session has them read."""
        return self.cached if self.shared is None else max(self.cached, self.shared[1])

    @property
    def size(self) -> int:
        """Positions that it needs for its next request."""
        return self.chain.position + self.nodes

    @property
    def grown(self) -> int:
        return self.chain.position - len(self.contract.prompt)

    @property
    def left(self) -> int:
        return self.contract.max_tokens - self.grown

    @property
    def missing(self) -> int:
        """Prefix positions not computed yet; the last one always belongs to the next score."""
        return max(0, self.chain.position - 1 - self.cached)

    def is_behind(self, piece: int) -> bool:
        """Whether its prefix is to be read on its own. Forced text is not: it is computed with the next request."""
        return self.missing > 0 and not self.ended and (self.answered is None or self.missing >= piece)

    @property
    def context(self) -> int:
        return self.chain.position

    @property
    def rows(self) -> int:
        return self.missing + 1 + (len(self.pending.tokens) if self.pending else 0)


@dataclass(slots=True)
class Job:
    """What the model is at work on."""

    number: int
    started: float
    sessions: list[Session]
    prefill: Session | None
    follower: Follower[Session] | None = None
    """for whom alone it is: its prefix is read (``prefill``) or checked"""
    blocks: int = 0
    """of ``prefill`` that others had computed"""
    gives: bool = False
    """it is for another verifier alone"""
    pipeline: PipelineItem | None = None
    """what it does of ``prefill``, where stages help with that"""


def score_item(session: Session, request: Verify | None, max_context: int, judges: bool = False) -> ScoreItem:
    """The tree of a request, for the model.

    :param judges: what another verifier said is held against this target (clause V-21).
    """
    assert request is not None
    contract, position = session.contract, request.position
    left = len(contract.prompt) + contract.max_tokens - position
    return ScoreItem(
        session=session.key,
        prefix=session.chain.tokens[:position],
        tokens=request.tokens,
        parents=parents_of(request.tokens, request.parents),
        sampling=contract.sampling,
        stop_tokens=contract.stop_tokens,
        limit=min(left, max_context - position),
        parameters=session.parameters,
        prompt=len(contract.prompt),
        matcher=session.matcher,
        judges=judges,
        logprobs=None if judges else session.logprobs,
        guesses=request.guesses or 0,
    )


def signed(session: Session, profile: bytes) -> tuple[int | None, bytes | None]:
    """Time and signature for a verdict whose tokens ``session.chain`` holds by now (clause V-24); None where nobody
    asked for them."""
    if session.notary is None:
        return None, None
    assert session.verifies_from is not None
    chain, start = session.chain, session.verifies_from
    return session.notary.sign(stretch_payload(chain.digest_at(0), profile, start, chain.position, chain.digest))

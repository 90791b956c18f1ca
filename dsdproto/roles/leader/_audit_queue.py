"""A leader's queue of pending audits and their results (SPEC.md, L-22).

In an audit, a second verifier recomputes the tokens that another verifier produced. If they disagree, a third
verifier breaks the tie.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from dsdproto.effects import Key
from dsdproto.roles.leader.session import TargetInfo
from dsdproto.wire.messages import Contract

MAX_TOKENS = 1 << 18
"""Maximum queued tokens, including prompts: about 10 MB. Beyond it, the lowest-priority spans are dropped."""
MAX_CONTRADICTIONS = 16
"""Number of recent contradictions that are reported individually."""


@dataclass(slots=True)
class Contradiction:
    """A token mismatch between two verifiers that claim identical numerics, so one of them is faulty."""

    session: bytes
    model: str
    position: int
    """position of the token, counted from the start of the prompt"""
    said_by: bytes
    """node id of the verifier that produced the response"""
    said: int
    """the token that it produced"""
    judged_by: bytes
    """node id of the verifier that audited it"""
    own: int
    """the auditor's token"""
    margin: int
    """that token's lead over the runner-up, in 2^-24 bits, or 2^-24 logits at temperature 0 (clause S-SAMP-9)"""
    third: bytes | None = None
    """node id of the tie-breaking verifier, once it has responded"""
    wrong: bytes | None = None
    """node id of the verifier that the other two outvoted; None if the mismatch is unresolved"""


@dataclass(frozen=True, slots=True)
class AuditSpan:
    """The span of a response that one verifier produced, to be audited by another."""

    session: bytes
    contract: Contract
    answers: TargetInfo
    """the target model that generated the response"""
    tokens: tuple[int, ...]
    """response tokens up to the end of this span"""
    start: int
    """first position to audit"""
    said_by: bytes
    """node id of the verifier that produced the span"""
    draw: float
    """priority, smallest first: a random number from 0 to 1, or -1 for a tie-break"""
    without: frozenset[bytes] = frozenset()
    """node ids of verifiers that must not audit it"""
    doubt: Contradiction | None = None
    """the mismatch to resolve, if this audit is a tie-break"""

    @property
    def end(self) -> int:
        """The position after the span's last token."""
        return len(self.contract.prompt) + len(self.tokens)


@dataclass(slots=True)
class RunningAudit:
    """An audit in progress."""

    part: AuditSpan
    judge: bytes
    """node id of the auditing verifier"""
    since: float


@dataclass(slots=True)
class Tally:
    """Audit results for one verifier."""

    checked: int = 0
    """number of audited spans"""
    tokens: int = 0
    contradicted: int = 0
    """number of unresolved mismatches that auditors found in its output"""
    wrong: int = 0
    """number of mismatches in which two other verifiers agreed against this one"""


@dataclass(slots=True)
class AuditQueue:
    """All audit state of one leader."""

    seen: int = 0
    """number of responses that were eligible for an audit"""
    drawn: int = 0
    """number of those that were randomly selected"""
    left_out: int = 0
    """number of sampled spans that were dropped before a verifier had time for them"""
    waiting: list[AuditSpan] = field(default_factory=list)
    running: dict[Key, RunningAudit] = field(default_factory=dict)
    """audits in progress, by channel"""
    full: dict[bytes, float] = field(default_factory=dict)
    """end of the cooldown for each verifier that was overloaded, by node id"""
    unable: set[bytes] = field(default_factory=set)
    """node ids of verifiers that reported that they cannot audit"""
    looks: float = 0.0
    """time of the next search for idle verifiers"""
    verifiers: dict[bytes, Tally] = field(default_factory=dict)
    """results by node id"""
    contradictions: deque[Contradiction] = field(default_factory=lambda: deque(maxlen=MAX_CONTRADICTIONS))

    def add(self, part: AuditSpan) -> None:
        """Queue a span, and drop the lowest-priority spans if the queue is over its limit."""
        self.waiting.append(part)
        self.waiting.sort(key=lambda each: each.draw)
        while len(self.waiting) > 1 and sum([each.end for each in self.waiting]) > MAX_TOKENS:
            self.waiting.pop()
            self.left_out += 1

    def tally(self, node: bytes) -> Tally:
        return self.verifiers.setdefault(node, Tally())

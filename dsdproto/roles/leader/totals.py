"""What a leader's sessions cost, added up for monitors."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from dsdproto.roles.leader.session import Session
from dsdproto.trie import Waste

MOST_GUESTS = 64
"""Whose shares are kept: guests come and go for as long as a leader runs."""


@dataclass(slots=True)
class Share:
    """One drafter's part, in tokens."""

    model: str
    drafted: int = 0
    accepted: int = 0
    guest: bool = False
    late: int = 0
    """right, but the target had produced them before they could be verified"""
    wrong: int = 0


@dataclass(slots=True)
class Totals:
    """Counts over sessions, in tokens unless said otherwise. They never fall."""

    takeovers: int = 0
    """sessions that began at another leader"""
    rounds: int = 0
    """target forwards that sessions took part in"""
    drafts: int = 0
    """those of them that verified draft tokens"""
    tokens: int = 0
    """verified here, whether drafted or not"""
    drafted: int = 0
    verified: int = 0
    accepted: int = 0
    lengths: Counter[int] = field(default_factory=Counter)
    """rounds by how many drafted tokens they accepted"""
    waste: Counter[Waste] = field(default_factory=Counter)
    drafters: dict[bytes, Share] = field(default_factory=dict)
    """by node id; a leader keeps those of linked drafters and of the latest that left"""

    def add(self, session: Session) -> None:
        """Count one session in, as far as it has come."""
        stats, trie = session.stats(), session.trie
        self.rounds += stats.rounds
        self.drafts += session.drafts
        self.tokens += session.tokens
        self.drafted += stats.drafted
        self.verified += stats.verified
        self.accepted += stats.accepted
        self.lengths += session.lengths
        for (_, cause), count in trie.waste.items():
            self.waste[cause] += count
        for number, entry in session.entries.items():
            share = self.drafters.setdefault(entry.node_id, Share(entry.model, guest=entry.node_id == session.guest))
            if number not in session.heads.values():  # A node's draft head counts together with its drafter.
                share.model = entry.model
            share.drafted += trie.drafted[number]
            share.accepted += trie.accepted[number]
            share.late += trie.waste[number, Waste.STALE] + trie.waste[number, Waste.LATE]
            share.wrong += trie.waste[number, Waste.WRONG]
        if session.guest is not None:
            for node in [node for node, share in self.drafters.items() if share.guest][:-MOST_GUESTS]:
                del self.drafters[node]

    def plus(self, sessions: Iterable[Session]) -> Totals:
        """These, and what runs now."""
        found = copy.deepcopy(self)
        for session in sessions:
            found.add(session)
        return found

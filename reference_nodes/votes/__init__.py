"""A voter's durable state: an on-disk journal that survives crashes and detects lost records.

May import ``local`` and what that imports.
"""

from reference_nodes.votes.journal_sqlite import COMPACT_AFTER, SqliteJournal
from reference_nodes.votes.store import FILE, compacted, open_votes

__all__ = ["COMPACT_AFTER", "FILE", "SqliteJournal", "compacted", "open_votes"]

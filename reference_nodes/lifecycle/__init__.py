"""Tasks that maintain a running node: renewal, revocation, voting, draft model swaps, cache clearing and draining.

May import ``assembly``, ``display``, ``joining`` and what those import.
"""

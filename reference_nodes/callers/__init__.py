"""Who a request is from, its key and its usage, and each caller's share of what is scarce.

May import ``paths``, ``polling`` and what those import.
"""

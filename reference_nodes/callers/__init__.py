"""Who a request is from, and each caller's share of what is scarce.

May import ``paths``, ``polling`` and what those import.
"""

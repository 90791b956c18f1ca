"""Who a request is from, and each caller's share of what is scarce.

May import nothing else of ``reference_nodes``.
"""

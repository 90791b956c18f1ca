"""Models on this machine: their files, the hub, and what computes them. It knows no node and no network of nodes.

A verifier scores with them and a drafter proposes with them. Start at `base`.
"""

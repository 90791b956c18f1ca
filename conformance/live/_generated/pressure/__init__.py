"""Cases `stalls/*`, `reuse/*` and `effects/*`: peers that stop reading, reused identifiers, and refused messages.

Each module has a table of scenarios, one for each peer of each role, and registers it with every disturbance.
"""

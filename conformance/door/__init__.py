"""The doors of a run, a subprocess that talks JSON lines or an address to dial, and what cases are given behind them.

The verbs of the exec door are data here (:mod:`.verbs`), from which its schema is made.
"""

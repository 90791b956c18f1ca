"""Cases `transitions/*`: limits and timers that still hold after a change of state, or restart after a recovery.

Each module has a table of states or recoveries and a table of checks, and registers a case for every pair.
"""

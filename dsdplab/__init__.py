"""Development tools for DSDP: benchmarks, simulators, profilers and draft model training.

Nothing here is needed to run a node; `reference_nodes` never imports it.
"""

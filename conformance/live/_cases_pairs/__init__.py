"""Pairwise scenarios for every role; :mod:`conformance.live._pairwise` turns them into cases."""

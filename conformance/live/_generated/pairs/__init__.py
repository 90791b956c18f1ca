"""Pairwise scenarios for every role; :mod:`conformance.live._kit.pairwise` turns them into cases."""

"""Variants of the test model TM-1: split into layers, or with simulated latency."""

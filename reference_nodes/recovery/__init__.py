"""Finish a request after the loss of a machine: the retry loop, and its use for sessions.

May import ``display``, ``resume`` and what those import.
"""

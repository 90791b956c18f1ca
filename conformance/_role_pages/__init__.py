"""Generates one page per role from the specification: `outlines` selects the text, and `rendering` copies it."""

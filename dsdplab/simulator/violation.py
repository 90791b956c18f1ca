"""The exception that ends a fault simulator run when a check fails."""

from __future__ import annotations


class Violation(Exception):
    """A run broke a rule."""

    def __init__(self, check: str, text: str) -> None:
        super().__init__(f"{check}: {text}")
        self.check = check
        self.text = text

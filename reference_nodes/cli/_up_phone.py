"""What ``dsdp up`` prints for phones: a code to scan, and a word about each that has come."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import TYPE_CHECKING

from reference_nodes.cli.serving import json_line
from reference_nodes.plain import plain

if TYPE_CHECKING:
    from reference_nodes.http import HttpOptions
    from reference_nodes.http.options import Invitation

BLOCKS = " ▀▄█"
"""Two modules above each other are one character, which makes them square."""
MARGIN = 4
"""Light modules around a code, as ISO/IEC 18004 asks."""
BLACK_ON_WHITE = "\x1b[30;107m{}\x1b[0m"
"""Scanners look for a dark code on a light ground, whatever colours the terminal has."""


def drawn(code: Sequence[Sequence[int]]) -> str:
    """A QR code, given as rows with 1 for dark, in lines for a terminal."""
    side = [0] * MARGIN
    blank = [[0] * (len(code) + 2 * MARGIN)] * MARGIN
    rows = [*blank, *([*side, *row, *side] for row in code), *blank]
    pairs = zip_longest(rows[::2], rows[1::2], fillvalue=blank[0])
    return "\n".join(BLACK_ON_WHITE.format("".join(BLOCKS[a + 2 * b] for a, b in zip(*pair))) for pair in pairs)


def _can_draw() -> bool:
    encodable = BLOCKS.encode(sys.stdout.encoding or "ascii", "ignore").decode(sys.stdout.encoding or "ascii") == BLOCKS
    return sys.stdout.isatty() and encodable and os.environ.get("TERM") != "dumb"


class Phones:
    """The first code stands above what is said at the start, so that a small terminal loses none of that."""

    def __init__(self, as_json: bool) -> None:
        self._json = as_json
        self.rows: dict[str, str] = {}
        """for what is said at the start"""

    def heard(self, http: HttpOptions) -> HttpOptions:
        """The same HTTP side, which tells this of codes and guests."""
        return replace(http, on_code=self._show, on_guest=self._greet)

    def _show(self, invitation: Invitation) -> None:
        text = invitation.address
        if not self._json and _can_draw():
            print(drawn(invitation.code), flush=True)
            text = f"scan the code above, or open {text}"
        if not self.rows:
            self.rows["phone"] = text
        elif self._json:
            json_line(event="phone", phone=text)
        else:
            print(f"next phone    {text}", flush=True)

    def _greet(self, name: str) -> None:
        if self._json:
            json_line(event="guest", name=name)
        else:
            print(f"guest    {plain(name)} has come", flush=True)

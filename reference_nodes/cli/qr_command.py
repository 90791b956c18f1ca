"""``dsdp qr``: show the running node's guest URL as a QR code."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any

from dsdproto.errors import NodeError
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_node, home_of
from reference_nodes.paths import node_dir

BLOCKS = " ▀▄█"
"""One character draws two vertically adjacent modules, which makes them square."""
MARGIN = 4
"""Width of the quiet zone in modules, as ISO/IEC 18004 requires."""
BLACK_ON_WHITE = "\x1b[30;107m{}\x1b[0m"
"""Scanners expect a dark code on a light background, whatever the terminal's colors."""


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "qr",
        run,
        COMMANDS["qr"],
        "Show a QR code that opens the web UI on a phone, as a guest. `dsdp up` must be running on this machine, as a "
        "leader. Each code admits one browser; run this again for the next. If the output is not a terminal that can "
        "draw the code, only the URL is printed.",
        "dsdp qr",
    )
    add_json(parser)
    add_node(parser)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.cli.up_phone import read_guest_url

    url = read_guest_url(node_dir(home_of(args), args.name))
    if url is None:
        raise NodeError(
            "no node on this machine is offering a guest URL.",
            "Run `dsdp up` on the first machine, without --unattended or --no-http. "
            "If it is running, open the URL that `dsdp url` prints and click 'Add a phone'.",
        )
    if not args.json and _can_draw():
        import segno

        print(_draw(segno.make_qr(url).matrix))
    print(json.dumps({"phone": url}) if args.json else url)
    return 0


def _draw(code: Sequence[Sequence[int]]) -> str:
    """Render a QR code, given as rows with 1 for dark, as terminal lines."""
    side = [0] * MARGIN
    blank = [[0] * (len(code) + 2 * MARGIN)] * MARGIN
    rows = [*blank, *([*side, *row, *side] for row in code), *blank]
    pairs = zip_longest(rows[::2], rows[1::2], fillvalue=blank[0])
    return "\n".join(BLACK_ON_WHITE.format("".join(BLOCKS[a + 2 * b] for a, b in zip(*pair))) for pair in pairs)


def _can_draw() -> bool:
    encodable = BLOCKS.encode(sys.stdout.encoding or "ascii", "ignore").decode(sys.stdout.encoding or "ascii") == BLOCKS
    return sys.stdout.isatty() and encodable and os.environ.get("TERM") != "dumb"

"""The ``--home`` option of the commands that act on a whole machine, not on one identity."""

from __future__ import annotations

import argparse
from pathlib import Path


def add_home(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--home", type=Path, metavar="DIR", help="data directory (default: $DSDP_HOME, or the user's data directory)"
    )

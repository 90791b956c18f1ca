"""The ``--max-memory`` option."""

from __future__ import annotations

import argparse
from contextlib import suppress
from typing import Any

from reference_nodes.disk_cache.settings import parse_size

MIN_BYTES = 300 * 10**6
"""The program itself takes most of this."""


def add_max_memory(parser: Any) -> None:
    parser.add_argument(
        "--max-memory",
        type=_checked,
        default=None,
        metavar="SIZE",
        help="memory that the node plans with, such as 8GB, in system memory and on each dedicated GPU (default: "
        "all that is free)",
    )


def apply_max_memory(args: argparse.Namespace) -> None:
    """Set the limit for this process, before it looks at any model."""
    from dsdpmodels import memory

    text = getattr(args, "max_memory", None)
    memory.set_max_bytes(None if text is None else parse_size(text))


def _checked(text: str) -> str:
    """Return the text, which ``options.toml`` saves as it was typed."""
    with suppress(ValueError):
        if (parse_size(text) or 0) >= MIN_BYTES:
            return text
    raise argparse.ArgumentTypeError(f"{text!r} is not a size of at least {MIN_BYTES // 10**6}MB, such as 8GB or 6GiB")

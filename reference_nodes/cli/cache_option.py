"""The disk cache options of ``dsdp up`` and ``dsdp serve``."""

from __future__ import annotations

import argparse
from typing import Any

from dsdproto.registry import MAX_RETENTION_S
from reference_nodes.disk_cache.settings import AUTO, DAILY_WRITE_BYTES, OFF, parse_size


def add_disk_cache(parser: Any, default: str) -> None:
    parser.add_argument(
        "--disk-cache",
        type=_checked,
        default=default,
        metavar="SIZE",
        help="space for encrypted prompts that outlast a restart, such as 5GB; auto: a tenth of the free space, up to "
        "20GB; off: this machine's requests are not stored on other machines either (default: %(default)s)",
    )
    parser.add_argument(
        "--disk-cache-writes",
        type=_checked_budget,
        default=f"{DAILY_WRITE_BYTES // 10**9}GB",
        metavar="SIZE",
        help="the most that the disk cache writes in a day, to limit SSD wear (default: %(default)s)",
    )


def cache_settings(args: argparse.Namespace, managed: bool = False) -> dict[str, Any]:
    """Return the caching fields of a ``NodeConfig``. ``managed``: the node runs under ``dsdp up``."""
    max_retention_s = getattr(args, "max_cache_retention", MAX_RETENTION_S)
    size = parse_size(getattr(args, "disk_cache", OFF)) if max_retention_s else 0
    return {
        "max_retention_s": max_retention_s,
        "retention_s": max_retention_s if managed or size != 0 else 0,
        "disk_cache": size,
        "disk_cache_writes": parse_size(getattr(args, "disk_cache_writes", AUTO)) or DAILY_WRITE_BYTES,
        "allows_disk": size != 0,
    }


def _checked_budget(text: str) -> str:
    if parse_size(_checked(text)) == 0:
        raise argparse.ArgumentTypeError("give a size above zero, such as 100GB, or use --disk-cache off")
    return text


def _checked(text: str) -> str:
    """Return the text, which ``options.toml`` saves as it was typed."""
    try:
        parse_size(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return text

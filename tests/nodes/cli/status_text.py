"""The summary of `dsdp status`, from status documents."""

from __future__ import annotations

from typing import Any

from reference_nodes.cli.status_command import _summary
from reference_nodes.display.overview import Overview


def overview_text(nodes: list[dict[str, Any]]) -> str:
    """What ``dsdp status`` begins with, from what :func:`nodes_found` gives."""
    return _summary(Overview(nodes), nodes)

"""Give the owner's commands the prefix caching that this machine's ``dsdp up`` gives its web UI and APIs."""

from __future__ import annotations

from dataclasses import replace

from dsdproto.registry import MAX_RETENTION_S
from reference_nodes.config import NodeConfig
from reference_nodes.control.options import read_options
from reference_nodes.control.saved_state import FILE
from reference_nodes.disk_cache.settings import AUTO, parse_size
from reference_nodes.errors import UsageError


def with_owner_caching(config: NodeConfig) -> NodeConfig:
    """Apply the strictest options of the ``dsdp up`` nodes in the client's data directory, if it has any."""
    if config.identity is None:
        return config
    try:
        nodes = [read_options(path.parent) for path in config.identity.directory.parent.glob(f"*/{FILE}")]
        retentions = [int(options.get("max-cache-retention", MAX_RETENTION_S)) for options in nodes]
        sizes = [parse_size(str(options.get("disk-cache", AUTO))) for options in nodes]
    except (UsageError, OSError, ValueError, TypeError, OverflowError):
        return config  # Options that cannot be read may withhold consent. `dsdp up` reports them.
    if not nodes:
        return config
    return replace(config, retention_s=min(retentions), allows_disk=0 not in (*sizes, *retentions))

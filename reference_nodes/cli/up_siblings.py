"""Let ``dsdp up`` run beside other nodes of the same data directory, on this machine or on one that shares it."""

from __future__ import annotations

import argparse
import socket
from contextlib import suppress
from hashlib import sha256
from itertools import count
from pathlib import Path

from dsdproto.errors import DsdpError
from reference_nodes.cli.options import home_of
from reference_nodes.control.options import read_options
from reference_nodes.control.probing import asking_identity
from reference_nodes.control.saved_state import load_state
from reference_nodes.local.pid_file import NodeNotLocal, process_of
from reference_nodes.paths import CLIENT_NAME, HOST_NODE_FILE, cluster_dir, node_dir, node_names
from reference_nodes.trust import NodeIdentity, load_cluster
from reference_nodes.trust.home import local_identities

ADDITIONAL_FILE = "additional-node"
"""Marks a node that shares the authority's data directory, but did not create the cluster."""
PORT_STEP = 10


def is_additional(args: argparse.Namespace) -> bool:
    """Return whether the node follows its cluster like any member, although the authority is in its data directory.

    A new node that is given its own ``--model`` and no token serves that model instead.
    """
    home = home_of(args)
    directory = node_dir(home, args.name)
    if (directory / ADDITIONAL_FILE).exists():
        return True
    if load_state(directory).part is not None or (args.model is not None and args.token is None):
        return False
    try:
        identities = local_identities(home, load_cluster(cluster_dir(home)).cluster_id)
    except DsdpError:
        return False
    siblings = [each.directory for each in identities if each.directory.name not in (args.name, CLIENT_NAME)]
    return any(load_state(each).part is not None or _is_running(each) for each in siblings)


def mark(args: argparse.Namespace, *, additional: bool) -> None:
    """Record for later commands how a node that now has its identity relates to the others in its data directory."""
    directory = node_dir(home_of(args), args.name)
    with suppress(OSError):  # A node starts even on a full disk.
        if additional:
            (directory / ADDITIONAL_FILE).touch()
        if getattr(args, "named_after_host", False):
            (directory / HOST_NODE_FILE).touch()


def host_id(identity: NodeIdentity) -> bytes:
    """Return 16 bytes that are equal for the nodes of one data directory on one host.

    Host names are not unique, so this includes the client identity, of which each data directory has its own.
    """
    return sha256(asking_identity(identity).node_id + socket.gethostname().encode()).digest()[:16]


def free_ports(args: argparse.Namespace, defaults: dict[str, int]) -> dict[str, int]:
    """Return new values, by option, for the default ports that another running node of this machine has.

    A node that has started before keeps its ports.
    """
    home = home_of(args)
    if load_state(node_dir(home, args.name)).part is not None:
        return {}
    taken: set[str] = set()
    for name in node_names(home):
        with suppress(DsdpError):
            if name != args.name and process_of(node_dir(home, name)) is not None:
                options = read_options(node_dir(home, name))
                taken |= {str(options.get(key, port)).rpartition(":")[2] for key, port in defaults.items()}
    return {
        key: next(each for each in count(port, PORT_STEP) if str(each) not in taken)
        for key, port in defaults.items()
        if str(port) in taken
    }


def _is_running(directory: Path) -> bool:
    try:
        return process_of(directory) is not None
    except NodeNotLocal:
        return True

"""Ports for processes that must be told theirs in advance. Prefer port 0 wherever a program reports its own."""

import secrets
import socket
from contextlib import ExitStack, suppress

# Below the ephemeral range of every system, so that no outgoing connection takes a port while its node restarts.
PORTS = range(12_000, 32_000)


def free_ports(count):
    """Return consecutive ports that are free on all addresses. `dsdp up` needs three."""
    while True:
        first = secrets.choice(PORTS)
        with ExitStack() as stack, suppress(OSError):
            for port in range(first, first + count):
                stack.enter_context(socket.socket()).bind(("", port))
            return list(range(first, first + count))

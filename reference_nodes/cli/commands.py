"""The commands of ``dsdp`` in the order of its help: what each does in a few words, and the module that does it."""

from __future__ import annotations

COMMANDS = {
    "up": "start or join a cluster, and serve a model",
    "demo": "compare speed with and without drafters on this machine",
    "init": "create a cluster without starting a node",
    "token": "create a join token",
    "join": "join a cluster without starting a node",
    "leave": "remove this machine from its cluster",
    "revoke": "remove another machine or a fleet from the cluster",
    "backup": "save the cluster's certificate authority to a file",
    "restore": "restore the certificate authority from a backup",
    "renew": "renew certificates on the certificate authority's machine",
    "pull": "download a model",
    "models": "show a model's details, engine and draft models",
    "serve": "run a node with fixed roles",
    "drain": "hand off active sessions, then stop the node",
    "run": "generate a response to a prompt",
    "check": "verify a response's receipt",
    "chat": "chat with the model",
    "status": "show the cluster's health and what each machine does",
    "doctor": "diagnose connection problems",
    "bench": "run a benchmark",
    "profile": "record a model's latency on this machine, for the simulator",
    "record": "record a drafter's acceptance trace, for the simulator",
    "sim": "simulate a deployment, or test the protocol under faults",
}

WORKSHOP = ("bench", "profile", "record", "sim")
"""Commands that no node needs. They are loaded by name: nothing here imports ``dsdplab``."""

WITHOUT_TLS = ("init", "leave", "backup", "renew", "drain", "sim")
"""Commands to which ``SSLKEYLOGFILE`` means nothing."""


def module_of(command: str) -> str:
    """The module whose ``add(parsers)`` makes the command's parser."""
    package = "dsdplab" if command in WORKSHOP else "reference_nodes"
    return f"{package}.cli.{command}" + ("" if command == "sim" else "_command")

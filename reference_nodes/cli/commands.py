"""The commands of ``dsdp`` in the order of its help: what each does in a few words, and the module that does it."""

from __future__ import annotations

COMMANDS = {
    "up": "begin a cluster or join one, and serve: one command a machine",
    "demo": "a cluster on this machine: run a model with and without drafts",
    "init": "begin a cluster: an authority and this machine's identity",
    "token": "make a join token and wait for the node that brings it",
    "join": "join a cluster with a token",
    "leave": "take this machine out of its cluster",
    "revoke": "remove another machine or a fleet from the cluster",
    "backup": "save the cluster's certificate authority to a file",
    "restore": "take over the certificate authority from a backup",
    "renew": "new certificates for the identities of the authority's machine",
    "pull": "fetch a model's weights",
    "models": "list the models on this machine, explain one, or remove it",
    "serve": "run a node: leader, verifier, drafter, voter, or any of them together",
    "drain": "end this machine's node without a pause for anybody",
    "run": "generate text from a prompt",
    "check": "compute an answer once more, and see who signed it",
    "chat": "talk with the model: a conversation",
    "status": "show this node's identity and what the nodes in reach are doing",
    "doctor": "say why no peer is visible",
    "bench": "measure: identity, speed, engines, http, wire, load, failover, takeover, commit, simulator, fidelity",
    "profile": "how long a model's steps take on this machine, as a file for the simulator",
    "record": "what a drafter gets right, token by token, as a file for the simulator",
    "sim": "the simulators: plan a deployment, or look for faults in the protocol",
}

WORKSHOP = ("bench", "profile", "record", "sim")
"""Commands that no node needs. They are loaded by name: nothing here imports ``dsdplab``."""

WITHOUT_TLS = ("init", "leave", "backup", "renew", "drain", "sim")
"""Commands to which ``SSLKEYLOGFILE`` means nothing."""


def module_of(command: str) -> str:
    """The module whose ``add(parsers)`` makes the command's parser."""
    package = "dsdplab" if command in WORKSHOP else "reference_nodes"
    return f"{package}.cli.{command}" + ("" if command == "sim" else "_command")

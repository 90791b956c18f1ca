"""Seeded cluster layouts, for the simulated and the real layout tests."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass, replace
from random import Random

ROLES = (
    *[None] * 10,
    *("leader", "leader,voter", "voter", "drafter", "drafter,voter", "leader,drafter"),
    *("verifier", "verifier,voter", "leader,verifier", "leader,verifier,voter"),
)
LONG_CONTEXT, SHORT_CONTEXT = 512, 128


@dataclass
class NodeSpec:
    name: str
    host: str
    roles: str | None
    networks: frozenset[str]
    has_files: bool
    """whether its host has its own copy of the model"""
    memory: str
    """room for the ``whole`` model, ``half`` of it, or ``none``"""
    max_context: int
    engine: str
    is_slow: bool

    @property
    def may_verify(self) -> bool:
        return self.roles is None or "verifier" in self.roles


@dataclass
class Layout:
    is_on_hub: bool
    """if not, the model is the user's own files"""
    nodes: list[NodeSpec]
    """in the order of joining"""


def draw_layout(rng: Random, *, real: bool = False) -> Layout:
    """Return a random layout. A ``real`` one has one network, enough memory and no hub."""
    is_on_hub = not real and rng.random() < 0.5
    is_split = is_on_hub and rng.random() < 0.25
    engines = ["builtin", "llama.cpp"] if not is_split and rng.random() < 0.4 else ["builtin"]
    networks = [{"lan"}, {"vpn"}, {"lan", "vpn"}] if not (real or is_split) and rng.random() < 0.25 else [{"lan"}]
    nodes: list[NodeSpec] = []
    for name in "abcde"[: rng.choice((2, 3, 3) if real else (2, 2, 2, 3, 3, 3, 4, 5))]:
        roles = rng.choice(ROLES)
        needs_model = "verifier" in (roles or "")
        sibling = rng.choice(nodes) if nodes and rng.random() < 0.25 else None
        memory = "whole" if real or needs_model or rng.random() < 0.8 or not (nodes or roles) else "none"
        if is_split:
            memory, roles = "half", None if needs_model else roles
        # Every machine joins through the first.
        own_networks = frozenset(rng.choice(networks) if nodes else set().union(*networks))
        has_files = not nodes or rng.random() < 0.3
        nodes.append(
            NodeSpec(
                name,
                sibling.host if sibling else name,
                roles,
                sibling.networks if sibling else own_networks,
                sibling.has_files if sibling else has_files,
                memory,
                SHORT_CONTEXT if not is_split and rng.random() < 0.3 else LONG_CONTEXT,
                rng.choice(engines),
                bool(nodes) and not real and rng.random() < 0.6,
            )
        )
    return Layout(is_on_hub, nodes)


def draw_pool(rng: Random) -> Layout:
    """Return a ``real`` layout in which at least two nodes can join a pool."""
    nodes = draw_layout(rng, real=True).nodes
    for number in rng.sample(range(len(nodes)), rng.randint(2, len(nodes))):
        nodes[number] = replace(nodes[number], roles=None, engine="llama.cpp", max_context=LONG_CONTEXT)
    # A pinned verifier would keep the whole model.
    return Layout(False, [replace(x, roles="voter") if x.roles and x.may_verify else x for x in nodes])


def commands_in(text: str) -> list[list[str]]:
    """Return the arguments of each `dsdp` command that a message quotes, or that ends one of its lines."""
    found = re.findall(r"`dsdp ([^`]+)`|(?:^ +|: )dsdp ([a-z][^`:\n]*)$", text, re.MULTILINE)
    return [shlex.split(command) for command in dict.fromkeys(quoted or bare for quoted, bare in found)]

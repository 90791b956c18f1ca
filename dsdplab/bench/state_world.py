"""Verifiers with real targets on a simulated clock, for measuring KV cache transfer.

Computation and per-message overhead take their measured time, as if each verifier had its own machine. Only the links
are simulated.
"""

from __future__ import annotations

import os
import time
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dsdplab.simulator.host import SimNode
from dsdplab.simulator.world import SimLink, World
from dsdpmodels.base import TargetBackend, TreeRequest
from dsdproto._testing import hello, node_id
from dsdproto.effects import Effect, Event, LinkUp, Received, Send
from dsdproto.node import LOCAL_FAR, LOCAL_NEAR, NodeMachine
from dsdproto.prefix import short_digest
from dsdproto.registry import STATE_BLOCK, Feature, Role
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.work import VerifyDone, VerifyWork
from dsdproto.session import chain_of
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Assign, Contract, Hello, Limits, ModelOffer, Verdict, Verify
from reference_nodes.assembly import form_of as kv_format_of
from reference_nodes.runtime.offers import LoadedTarget

GIGABIT = 1e9
LINK_DELAY_S = 0.0001
"""One-way link delay in seconds."""
RECORD, RECORDS = 1 << 14, 256
"""Bytes per TLS record, and the number of records encrypted to measure the cost."""
POLL_INTERVAL_S = 0.001
"""Polling interval in seconds for a verifier that is waiting for a transfer."""
NUM_COMPARED_ROWS = 16
"""Rows of logits that are compared to check that a transferred KV cache is exact."""


class StubLeader:
    """A stub leader that records its links and the time of each VERDICT."""

    def __init__(self) -> None:
        self.links: dict[bytes, int] = {}
        self.verdicts: list[float] = []

    def handle(self, event: Event, now: float) -> list[Effect]:
        if isinstance(event, LinkUp) and event.link not in (LOCAL_FAR, LOCAL_NEAR):  # Skip the node's link to itself.
            self.links[event.peer.node_id] = event.link
        elif isinstance(event, Received) and isinstance(event.message, Verdict):
            self.verdicts.append(now)
        return []


@dataclass(slots=True)
class Target:
    """A loaded target whose measured compute time advances the simulated clock."""

    loaded: LoadedTarget
    seconds: float = 0.0
    """Total compute time so far."""
    fetches: bool = False
    """If set, wait for transferable blocks instead of prefilling them."""
    _done: VerifyDone | None = None

    def took(self, work: VerifyWork) -> float:
        """Run the work and return its duration in seconds."""
        item = work.prefill
        if self.fetches and item is not None and not item.blocks:
            num_cached = self.loaded.backend.cached(item.session, item.prefix)
            if len(item.prefix) - num_cached >= STATE_BLOCK:
                self._done = VerifyDone((), num_cached, 0, POLL_INTERVAL_S)
                return POLL_INTERVAL_S
        begin = time.perf_counter()
        self._done = self.loaded.executor.run(work)
        elapsed_s = time.perf_counter() - begin
        self.seconds += elapsed_s
        return elapsed_s

    def result(self, work: VerifyWork) -> VerifyDone:
        assert self._done is not None
        return self._done


class ShapedNetwork(World):
    """A simulated network in which KV cache transfers have limited bandwidth, and receiving them takes CPU time.

    :param rate: bandwidth in bits per second.
    :param cipher: seconds to encrypt or decrypt one byte.
    """

    def __init__(self, rate: float, cipher: float, targets: Sequence[Target]) -> None:
        super().__init__()
        self.rate, self.cipher, self.targets = rate, cipher, targets
        self.state_delay = LINK_DELAY_S
        self.state_bytes = 0
        self._send_done_at: dict[tuple[int, str], float] = {}
        """The time when the last queued bit is sent, by link number and sender."""
        self._busy_until: dict[str, float] = {}
        """The time until which each node is busy processing received messages."""

    def _carries_state(self, link: SimLink) -> bool:
        name, number = link.ends[0]
        return self.nodes[name].machine.links[number].state

    def send(self, node: SimNode, number: int, channel: int, message: Any) -> None:
        link = self._by_end[(node.name, number)]
        if not link.up or not self._carries_state(link):
            super().send(node, number, channel, message)
            return
        wire, key = encode_message(channel, message), (number, node.name)
        self.state_bytes += len(wire)
        at = max(self.now, self._send_done_at.get(key, 0.0)) + len(wire) * max(8 / self.rate, self.cipher)
        self._send_done_at[key] = at
        self.at(at + link.delay, self._arrive, link, node.name, wire)

    def after_sent(self, node: SimNode, number: int, event: Event) -> None:
        self.at(self._send_done_at.get((number, node.name), self.now), node.later, node.life, event)

    def _arrive(self, link: SimLink, sender: str, wire: bytes) -> None:
        if not link.up or not self._carries_state(link):
            super()._arrive(link, sender, wire)
            return
        name = link.ends[1 - link.side(sender)][0]
        if self._busy_until.get(name, 0.0) > self.now:
            self.at(self._busy_until[name], self._arrive, link, sender, wire)
            return
        begin, computed = time.perf_counter(), sum(target.seconds for target in self.targets)
        super()._arrive(link, sender, wire)
        elapsed_s = time.perf_counter() - begin - (sum(target.seconds for target in self.targets) - computed)
        self._busy_until[name] = self.now + elapsed_s + len(wire) * self.cipher


def hello_of(name: str, role: Role, *models: ModelOffer) -> Hello:
    limits = Limits(max_payload=1 << 20, max_channels=64, heartbeat_ms=60_000)
    features = tuple(sorted(int(feature) for feature in Feature))
    return hello(name, [role], models, features=features, limits=limits, agent="dsdp bench state")


class VerifierCluster:
    """A stub leader, and verifiers that transfer KV cache over a link of `gigabits` Gbit/s."""

    def __init__(self, gigabits: float, cipher: float, targets: Mapping[str, Target], **verifier: Any) -> None:
        """:param cipher: seconds to encrypt or decrypt one byte.
        :param verifier: fields of VerifierConfig.
        """
        self.world = ShapedNetwork(gigabits * GIGABIT, cipher, tuple(targets.values()))
        self.listener = StubLeader()
        self.world.add(SimNode("leader", NodeMachine(hello_of("leader", Role.LEADER), {Role.LEADER: self.listener})))
        self.verifiers: dict[str, Verifier] = {}
        for name, target in targets.items():
            loaded = target.loaded
            made = Verifier(VerifierConfig(loaded.offer, state=kv_format_of(loaded), **verifier))
            machine = NodeMachine(hello_of(name, Role.VERIFIER, loaded.offer), {Role.VERIFIER: made})
            self.world.add(SimNode(name, machine, run={Role.VERIFIER: (target.result, target.took)}))
            self.world.connect("leader", name, LINK_DELAY_S)
            self.verifiers[name] = made


def time_next_token(
    stage: VerifierCluster, name: str, contract: Contract, sources: bytes | None = None, domain: bytes | None = None
) -> float:
    """Assign a session to a verifier, and return the seconds until its next token."""
    world, listener = stage.world, stage.listener
    leader, link, begin = world.nodes["leader"].machine, listener.links[node_id(name)], world.now
    channel, chain, before = leader.channel(link), chain_of(contract), len(listener.verdicts)
    assign = Assign(session=bytes(16), contract=contract, committed=(), sources=sources, domain=domain)
    verify = Verify(round=1, position=chain.position, base=short_digest(chain.digest), tokens=())
    effects: list[Effect] = [Send(link, channel, assign), Send(link, channel, verify)]
    world.perform("leader", leader.perform(Role.LEADER, effects, world.now))
    world.run(lambda: len(listener.verdicts) > before)
    return listener.verdicts[-1] - begin


def equal_rows(
    backends: tuple[TargetBackend, TargetBackend], keys: tuple[Hashable, Hashable], prompt: tuple[int, ...]
) -> int:
    """Count the bit-identical rows of logits on both backends, after the prompt and along a draft."""
    draft = prompt[1:NUM_COMPARED_ROWS]
    (first,), (second,) = [
        backend.score([TreeRequest(key, prompt, draft, range(len(draft)))]) for backend, key in zip(backends, keys)
    ]
    return sum([np.array_equal(first.row(node), second.row(node)) for node in range(NUM_COMPARED_ROWS)])


def cipher_cost() -> float:
    """Measure the seconds per byte of AES-GCM on this machine, with TLS-sized records."""
    cipher, nonce, record = AESGCM(bytes(16)), bytes(12), os.urandom(RECORD)
    begin = time.perf_counter()
    for _ in range(RECORDS):
        cipher.encrypt(nonce, record, None)
    return (time.perf_counter() - begin) / (RECORDS * RECORD)

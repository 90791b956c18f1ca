"""Nodes with real role machines and connections, on links that take as long as their bytes do."""

import hashlib
from dataclasses import dataclass, field, replace

from dsdplab.simulator.host import SimNode
from dsdplab.simulator.world import World
from dsdproto import _testing
from dsdproto._send_queue import WRITE_BYTES
from dsdproto.connection import Connection, Side
from dsdproto.effects import (
    AfterSent,
    CloseLink,
    Compute,
    Computed,
    DownCause,
    LinkDown,
    Received,
    Refuse,
    Send,
    TimerFired,
)
from dsdproto.registry import ALPN, ALPN_STATE
from dsdproto.roles.leader import LeaderConfig
from dsdproto.wire.messages import Capacity
from reference_nodes.assembly import hello_of, machine_of
from reference_nodes.config import NodeConfig


@dataclass
class Wire:
    """One direction between two machines. All of their connections share it."""

    bits_per_s: float
    delay_s: float
    free_at: float = 0.0


@dataclass(eq=False)
class Endpoint:
    """What `reference_nodes.network.link.Link` does with a connection."""

    node: Machine
    connection: Connection
    wire: Wire
    peer: Endpoint = None
    is_writing: bool = False
    tick_at: float = float("inf")

    def handle(self, events):
        world = self.node.world
        for event in events:
            if isinstance(event, LinkDown) and (self.connection.alpn == ALPN or event.cause is not DownCause.CLOSED):
                world.lost_links.append(f"{self.node.name} at {world.now:.1f} s: {event.reason}")
            if not isinstance(event, Received) or event.channel or isinstance(event.message, Capacity):
                world.at(world.now, self.node.handle, event)
        if not self.is_writing:
            self._write()
        if (deadline := self.connection.next_deadline()) is not None and deadline < self.tick_at:
            self.tick_at = deadline
            world.at(deadline + 1e-9, self._tick, deadline)  # Rounding must not make it early.

    def _write(self):
        world, wire, queue = self.node.world, self.wire, self.connection.queue
        data = self.connection.data_to_send(WRITE_BYTES)
        while queue.reached:
            world.at(world.now, self.node.handle, TimerFired(queue.reached.pop(0)))
        self.is_writing = bool(data)
        if data:
            wire.free_at = max(wire.free_at, world.now) + 8 * len(data) / wire.bits_per_s
            world.at(wire.free_at, self._write)
            world.at(wire.free_at + wire.delay_s, self.peer._receive, data)

    def _receive(self, data):
        self.handle(self.connection.receive(data, self.node.now))

    def _tick(self, deadline):
        if deadline == self.tick_at:
            self.tick_at = float("inf")
            self.handle(self.connection.tick(self.node.now))


@dataclass(eq=False)
class Machine(SimNode):
    """`models` has, by role, an object whose `run(work)` returns the result and its seconds."""

    models: dict = field(default_factory=dict)
    endpoints: dict = field(default_factory=dict)
    free_at: float = 0.0

    def perform(self, effects):
        for effect in effects:
            if isinstance(effect, Send | Refuse | CloseLink):
                self.endpoints[effect.link].handle(self.endpoints[effect.link].connection.perform(effect))
            elif isinstance(effect, AfterSent):
                self.endpoints[effect.link].connection.queue.mark(effect.channel, effect.key)
                self.endpoints[effect.link].handle([])
            elif isinstance(effect, Compute):
                result, seconds = self.models[effect.job[0]].run(effect.work)
                if hasattr(result, "seconds"):
                    result = replace(result, seconds=seconds if getattr(result, "walks", True) else 0.0)
                self.free_at = max(self.free_at, self.now) + seconds
                self.world.at(self.free_at, self.handle, Computed(effect.job, result))
            else:
                SimNode.perform(self, [effect])


class Network(World):
    """`draw_link()` returns the bits per second and the one-way delay of a new pair of machines."""

    def __init__(self, draw_link):
        super().__init__()
        self._draw_link, self.wires, self.lost_links = draw_link, {}, []

    def start(self, name, roles, model=None):
        """Add a machine with the configuration of a live node, and connect it to all others."""
        config = NodeConfig((*roles, *([model.role] if model else [])), leader=LeaderConfig(secret=bytes(32)))
        loaded = {model.role: model.loaded} if model else {}
        hello = replace(hello_of(config, loaded), node_id=_testing.node_id(name), instance=bytes(8), nonce=bytes(16))
        others = list(self.nodes.values())
        machine = self.add(Machine(name, machine_of(config, hello, loaded), models=dict.fromkeys(loaded, model)))
        for other in others:
            link = self._draw_link()
            self.wires[name, other.name], self.wires[other.name, name] = Wire(*link), Wire(*link)
            self._connect(machine, other, ALPN)
        return machine

    def reach(self, node, node_id):
        (holder,) = (each for each in self.nodes.values() if each.machine.hello.node_id == node_id)
        self._connect(node, holder, ALPN_STATE)

    def _connect(self, dialer, acceptor, alpn):
        ends = []
        for side, node, peer in ((Side.DIALER, dialer, acceptor), (Side.ACCEPTOR, acceptor, dialer)):
            number, self._next_link = self._next_link, self._next_link + 1
            entropy = hashlib.sha256(b"%d" % number).digest()
            connection = Connection(side, node.machine.hello, None, entropy, self.now, link=number, alpn=alpn)
            ends.append(node.endpoints.setdefault(number, Endpoint(node, connection, self.wires[node.name, peer.name])))
        ends[0].peer, ends[1].peer = ends[::-1]
        for end in ends:
            end.handle([])

    def run_until(self, condition, seconds):
        """Return whether the condition came true within these simulated seconds."""
        deadline = self.now + seconds
        self.run(lambda: condition() or self.now > deadline, max_events=10**9)
        return condition()

"""A state machine over the trust code: once a machine knows of a revocation, none of its processes serves that peer.

Homes, tokens, certificates, stores, `Peers.admit`, `Revocation` and `Renewal` are real. Links, the clock and the full
disk are simulated. The model is the set of revocations that each machine has heard of; it knows nothing of lists.
"""

from __future__ import annotations

import errno
import itertools
import os
import tempfile
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from dsdpmodels import disk
from dsdproto.errors import PeerError
from dsdproto.identity import spki_of
from dsdproto.registry import ALPN, Role
from dsdproto.wire.messages import Renew
from reference_nodes import paths
from reference_nodes.joining.handler import JoinHandler
from reference_nodes.joining.join import JoinDesk
from reference_nodes.lifecycle import renewal
from reference_nodes.lifecycle.revocation import Revocation
from reference_nodes.network.peers import Peers
from reference_nodes.network.weights.server import WeightsServer
from reference_nodes.trust import authority, begin, new_key, renew_identity, save_identity, store
from reference_nodes.trust.backup import back_up, restore
from reference_nodes.trust.members import members
from reference_nodes.trust.revoked import revoke_fleet, revoke_nodes
from reference_nodes.trust.tokens import RETENTION_S, TokenPolicy, load_token, new_token, store_token
from tests.support.membership import join_request
from tests.support.samples import sampled

DAY = 86400
INDEX = st.integers(0, 5)
NUMBERS = itertools.count()


@dataclass(eq=False)
class Machine:
    home: Path
    identities: list
    """its node's, then its client's"""
    in_fleet: bool = False
    known_revocations: set = field(default_factory=set)
    disk_full: bool = False
    node: Process | None = None


class Process:
    """A node without sockets. It shares only the disk with other processes."""

    def __init__(self, machine, identity):
        store._stores.clear()
        self.machine, self.identity = machine, identity
        self.peers = Peers(identity.node_id, (), None, None, None)
        self.weights = WeightsServer()
        self.revocation = self.peers.barred = Revocation(self, identity)
        identity.trust_store.reserve_space()
        store._stores.clear()

    def links_to(self):
        return list(self.peers.links.values())


class Link:
    """A mock link that asks the process to admit a peer, and queues the messages that are sent on it."""

    alpn, expected, dialer, name, address = ALPN, None, True, "peer", "a:1"

    def __init__(self, process, identity):
        self.process, self.certificate, self.peer_id = process, identity.certificate, identity.node_id
        self.number, self.lived, self.outbox = next(NUMBERS), False, []
        self.peer = SimpleNamespace(node_id=self.peer_id, instance=self.number, roles=(Role.LEADER,))
        process.peers._open.add(self)
        self.up = self.lived = not process.peers.admit(self)  # An empty refusal reason admits the link.

    def send(self, channel, message):
        self.outbox.append(message)

    def close(self, reason=""):
        self.up = False
        self.process.peers._open.discard(self)
        self.process.peers.links.pop(self.number, None)


class Cluster(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.stack = ExitStack()
        self.root = Path(self.stack.enter_context(tempfile.TemporaryDirectory()))
        self.now, self.machines, self.links = time.time(), [], []
        self.revocations = {}
        """by number: a machine, or "fleet"; without those that were undone or no longer matter"""
        self.ever_revoked = set()
        self.simulate(self.stack.enter_context(pytest.MonkeyPatch.context()))
        self.cluster, identity = begin(self.root / "first", "test")
        self.first = self.add(Machine(self.root / "first", [identity]))
        self.token = new_token(self.cluster, ["a:1"], self.now + 10 * DAY)
        self.fleet = store_token(self.cluster, self.token, TokenPolicy(None, 9, timedelta(days=50)), self.now).id
        for in_fleet in (False, False, False, True):
            self.join(in_fleet)
        self.back_up()

    def simulate(self, patch):
        write = disk.write_new

        def write_unless_full(path, content, mode):
            if any(machine.disk_full and machine.home in path.parents for machine in self.machines):
                raise OSError(errno.ENOSPC, "No space left on device")
            write(path, content, mode)

        patch.setattr(disk, "write_new", write_unless_full)
        patch.setattr(paths, "write_new", write_unless_full)
        patch.setattr(os, "fsync", lambda descriptor: None)
        patch.setattr(authority, "utc_now", lambda: datetime.fromtimestamp(self.now, UTC))
        patch.setattr(renewal, "time", SimpleNamespace(time=lambda: self.now))

    def teardown(self):
        self.stack.close()

    def add(self, machine):
        machine.node = Process(machine, machine.identities[0])
        self.machines.append(machine)
        return machine

    def pick(self, index):
        return self.machines[index % len(self.machines)]

    def valid(self, machine, slack=0):
        return machine.identities[0].expires.timestamp() + slack >= self.now

    def must_refuse(self, machine, peer):
        subjects = {self.revocations.get(number) for number in machine.known_revocations}
        return peer in subjects or (peer.in_fleet and "fleet" in subjects)

    def must_accept(self, peer):
        return peer not in self.ever_revoked and not (peer.in_fleet and "fleet" in self.ever_revoked)

    def redeem(self, in_fleet, *keys):
        handler = JoinHandler(self.cluster, lambda: self.now) if in_fleet else JoinDesk(self.cluster, ["a:1"])
        with suppress(PeerError):
            return handler.decide(join_request(self.token if in_fleet else handler.token, *keys))

    def deliver(self):
        """Let each node look at its store once, and carry messages until none is left."""
        for machine in self.machines:
            machine.node.revocation.look()
            machine.node.revocation.enforce()
        ends = [*self.links, *(pair[::-1] for pair in self.links)]
        while pending := [(near, far) for near, far in ends if near.outbox]:
            near, far = pending[0]
            if near.up:
                far.process.machine.known_revocations |= near.process.machine.known_revocations
            while near.outbox:
                far.process.revocation.take(near.outbox.pop(0), far.peer_id)

    def cut(self, condition):
        for pair in [pair for pair in self.links if any(map(condition, pair))]:
            self.links.remove(pair)
            for end in pair:
                end.close()

    @rule(in_fleet=st.booleans())
    def join(self, in_fleet):
        keys, machine = (new_key(), new_key()), Machine(self.root / str(next(NUMBERS)), [], in_fleet)
        if (joined := self.redeem(in_fleet, *keys)) is None:
            assert in_fleet or self.first.disk_full
            return
        assert not self.must_refuse(self.first, machine)
        for name, key, der in zip(("default", "client"), keys, (joined.certificate, joined.client_certificate)):
            if der is not None:
                certificate = x509.load_der_x509_certificate(der)
                machine.identities.append(save_identity(machine.home, name, key, certificate, self.cluster.certificate))
        enrollments = load_token(self.cluster, self.fleet).enrollments(self.now) if in_fleet else ()
        recorded = [enrollment.node_id for enrollment in enrollments] + [
            member.node for member in members(self.cluster.directory)
        ]
        assert machine.identities[0].node_id in recorded
        if len(self.machines) < 6:
            self.add(machine)

    @rule(index=INDEX, by_token=st.booleans())
    def renew(self, index, by_token):
        machine = self.pick(index)
        identity = machine.identities[0]
        if by_token:
            answer = self.redeem(machine.in_fleet, identity.key)
        else:
            link = Link(self.first.node, identity)  # A request can follow the HELLO of a link that is refused.
            request = Renew(name="peer", public_key=spki_of(identity.key.public_key()))
            answer = renewal.Renewal(self.first.node, None).take(identity.node_id, request)
            link.close()
        if answer is None or answer.certificate is None:
            assert machine.in_fleet or self.first.disk_full or not self.must_accept(machine)
            return
        assert not self.must_refuse(self.first, machine)
        with suppress(OSError):
            machine.identities[0] = renew_identity(identity, x509.load_der_x509_certificate(answer.certificate))

    @rule(days=st.sampled_from([1, 40, 200]))
    def expire(self, days):
        self.now = min(self.now + days * DAY, time.time() + 3000 * DAY)
        for number, subject in list(self.revocations.items()):
            affected = [each for each in self.machines if each is subject or (subject == "fleet" and each.in_fleet)]
            if not any(self.valid(each, RETENTION_S) for each in affected):
                del self.revocations[number]

    @rule(index=INDEX, whole_fleet=st.booleans())
    def revoke(self, index, whole_fleet):
        machine = self.pick(index)
        subject = "fleet" if whole_fleet and machine.in_fleet else machine
        if machine is self.first or not self.valid(machine):
            return
        try:
            if subject == "fleet":
                revoke_fleet(self.cluster, self.fleet, self.now)
            else:
                revoke_nodes(self.cluster, [machine.identities[0].node_id], self.now)
        except OSError:
            assert self.first.disk_full
            return
        self.revocations[number := next(NUMBERS)] = subject
        self.first.known_revocations.add(number)
        self.ever_revoked.add(subject)

    @rule(index=INDEX)
    def undo(self, index):
        machine = self.pick(index)
        if not (machine.in_fleet or self.first.disk_full):
            revoke_nodes(self.cluster, [machine.identities[0].node_id], self.now, undo=True)
            assert not self.cluster.trust_store.is_revoked(machine.identities[0].certificate)
            self.revocations = {number: each for number, each in self.revocations.items() if each is not machine}

    @rule()
    def back_up(self):
        back_up(self.cluster, self.root / "backup")
        self.backed_up = set(self.first.known_revocations)

    @rule(index=INDEX)
    def restore(self, index):
        machine = self.pick(index)
        if self.must_accept(machine) and not (machine.in_fleet or machine.disk_full):
            self.cluster.directory.rename(self.root / f"lost-{next(NUMBERS)}")
            self.first, self.cluster = machine, restore(self.root / "backup", machine.home)
            machine.known_revocations |= self.backed_up

    @initialize(forked=st.booleans(), order=st.permutations([1, 2, 3]))
    def revoke_on_both_sides_of_a_restore(self, forked, order):
        """Random steps rarely lead to two lists that do not know of each other, so some runs start there."""
        if forked:
            early, successor, late = order
            self.revoke(early, False)
            self.restore(successor)
            self.revoke(late, False)
            self.revoke(4, False)

    @rule(index=INDEX)
    def connect(self, index):
        machine = self.pick(index)
        for peer in dict.fromkeys((self.first, self.pick(index + 1))):
            if peer is not machine and self.valid(peer) and self.valid(machine):
                self.links.append((Link(machine.node, peer.identities[0]), Link(peer.node, machine.identities[0])))

    @rule(index=INDEX)
    def partition(self, index):
        self.cut(lambda end: end.process.machine is self.pick(index))

    @rule(index=INDEX)
    def restart(self, index):
        self.partition(index)
        machine = self.pick(index)
        machine.node = Process(machine, machine.identities[0])

    @rule(index=INDEX)
    def fill_or_free_disk(self, index):
        self.pick(index).disk_full ^= True

    @invariant()
    def no_process_has_or_takes_a_link_to_a_revoked_peer(self):
        self.deliver()
        for pair in self.links:
            for near, far in (pair, pair[::-1]):
                assert not (near.up and self.must_refuse(near.process.machine, far.process.machine))
        self.cut(lambda end: not end.up)
        for machine in (each for each in self.machines if each.known_revocations):
            processes = machine.node, Process(machine, machine.identities[-1])
            for process, peer in itertools.product(processes, self.machines):
                if peer is not machine:
                    link = Link(process, peer.identities[-1 if process is machine.node else 0])
                    assert not (self.must_refuse(machine, peer) if link.up else self.must_accept(peer))
                    link.close()


@pytest.mark.usual("8")
@pytest.mark.parametrize("examples", sampled([8, 60, 300], 8, 60))
def test_revoked_peer_is_never_served(examples):
    options = {"deadline": None, "derandomize": True, "suppress_health_check": list(HealthCheck)}
    run_state_machine_as_test(Cluster, settings=settings(max_examples=examples, stateful_step_count=30, **options))

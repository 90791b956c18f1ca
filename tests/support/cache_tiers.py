"""Verifiers with real models and disks, on a simulated clock and network."""

from __future__ import annotations

import heapq
from dataclasses import replace
from itertools import count

from dsdplab.simulator.world import ALL_FEATURES
from dsdpmodels.base import cache_layout_of, checkpoint_bytes_of, image_hidden_of, prefill_chunk_of, remembers_rows
from dsdproto import effects as fx
from dsdproto.policy.transfer import TransferPolicy
from dsdproto.registry import Role
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.state._disk import DiskWork
from dsdproto.state.names import KvFormat
from dsdproto.wire.messages import Assign, Assigned, Release, Verdict, Verify
from reference_nodes.disk_cache.files import FOLDER, read_usage
from reference_nodes.disk_cache.store import DiskStore
from reference_nodes.runtime.executors import VerifyExecutor
from tests.support.simulated_cluster import contract, hello, offer

DOMAIN = b"d" * 32
EPOCH = 1_800_000_000
LEADER_LINK = 1


class Network:
    def __init__(self):
        self.now = 0.0
        self.machines = {}
        self.numbers = count(3, 2)
        self._events = []

    def after(self, seconds, action):
        heapq.heappush(self._events, (self.now + seconds, next(self.numbers), action))

    def run_until(self, condition):
        while not condition():
            at, _, action = heapq.heappop(self._events)
            assert at < self.now + 10**6
            self.now = max(self.now, at)
            action()

    def run_for(self, seconds):
        done = []
        self.after(seconds, lambda: done.append(True))
        self.run_until(lambda: done)


class Machine:
    """A verifier. A new one with the same ``home`` replaces it, like a restart."""

    position_s = 0.05
    disk_s = 0.001

    def __init__(self, network, home, backend, window=1000, max_bytes=10**8, **config):
        home.mkdir(exist_ok=True)
        self.network = network
        self.backend = backend
        self.hello = hello(home.name, [Role.VERIFIER], [])
        form = KvFormat(backend.profile.digest, backend.layout, backend.block_bytes, checkpoint_bytes_of(backend))
        config = VerifierConfig(
            replace(offer(Role.VERIFIER, "m"), image_hidden=image_hidden_of(backend)),
            keeps=True,
            shares=True,
            remembers=remembers_rows(backend),
            cache_layout=cache_layout_of(backend),
            state=form if backend.profile.identical else None,
            local_state=None if backend.profile.identical else form,
            prefill_chunk=prefill_chunk_of(backend),
            disk=True,
            transferring=TransferPolicy(least=64, most_bytes=window * form.block_bytes),
            **config,
        )
        self.verifier = Verifier(config)
        self.executor = VerifyExecutor(backend)
        self.store = DiskStore(
            home / FOLDER / "default", max_bytes, config.max_retention_s, lambda: EPOCH + network.now
        )
        self.verdicts = {}
        self.largest_import = 0
        self._timers = {}
        self._links = {}
        network.machines[self.hello.node_id] = self
        self.handle(fx.LinkUp(LEADER_LINK, hello("leader", [Role.CLIENT], []), ALL_FEATURES, False))

    @property
    def files(self):
        """The stored files, from the start of a prefix to its end."""
        return sorted(self.store.root.glob("*/*.kv"), key=lambda path: -read_usage(path).score)

    def start(self, prompt, source=None, images=None, **fields):
        """Send ASSIGN, and return the session's key. Its first VERIFY follows ASSIGNED."""
        key = LEADER_LINK, next(self.network.numbers)
        fields = {
            "domain": DOMAIN,
            "disk": 1,
            "retention_s": 86400,
            "sources": source and source.hello.node_id,
        } | fields
        asked = replace(contract(tuple(prompt)), model="m", images=images)
        self.handle(fx.Received(*key, Assign(session=bytes(16), contract=asked, committed=(), **fields)))
        return key

    def ask(self, prompt, inspect=lambda key: None, **fields):
        """Run a session for one token, and let its writes finish. Return the verdict."""
        key = self.start(prompt, **fields)
        self.network.run_until(lambda: key in self.verdicts)
        inspect(key)
        self.handle(fx.Received(*key, Release()))
        self.network.run_for(1)
        return self.verdicts[key]

    def handle(self, event):
        if self.network.machines[self.hello.node_id] is self:
            for effect in self.verifier.handle(event, self.network.now):
                self._perform(effect)

    def _post(self, seconds, event):
        self.network.after(seconds, lambda: self.handle(event))

    def _perform(self, effect):
        match effect:
            case fx.Compute(job, DiskWork() as work):
                self._post(self.disk_s, fx.Computed(job, self.store.run(work)))
            case fx.Compute(job, work):
                done = self.executor.run(work)
                rows = done.rows
                if work.prefill is not None:
                    self.largest_import = max(self.largest_import, len(work.prefill.blocks))
                    rows += 1 if work.prefill.blocks else done.prefilled - done.had[work.prefill.session]
                self._post(0.001 + rows * self.position_s, fx.Computed(job, done))
            case fx.SetTimer(key, at):
                self._timers[key] = effect
                fired = fx.TimerFired(key)
                self.network.after(
                    at - self.network.now + 1e-9, lambda: self._timers[key] is effect and self.handle(fired)
                )
            case fx.CancelTimer(key):
                self._timers[key] = None
            case fx.AfterSent(_, key):
                self._post(0.001, fx.TimerFired(key))
            case fx.Reach(node_id):
                link, peer = next(self.network.numbers), self.network.machines[node_id]
                for one, other in ((peer, self), (self, peer)):
                    one._links[link] = other
                    one._post(0.001, fx.LinkUp(link, other.hello, ALL_FEATURES, one is self, state=True))
            case fx.CloseLink(link, reason):
                for each in (self, self._links[link]):
                    each._post(0.1, fx.LinkDown(link, reason))
            case fx.Send(link, channel, message) if link != LEADER_LINK:
                self._links[link]._post(0.001, fx.Received(link, channel, message))
            case fx.Send(link, channel, Verdict() as verdict):
                self.verdicts[link, channel] = verdict
            case fx.Send(link, channel, Assigned()):
                chain = self.verifier.sessions[link, channel].chain
                verify = Verify(round=1, position=chain.position, base=chain.short, tokens=())
                self.handle(fx.Received(link, channel, verify))
            case fx.Refuse():
                raise effect.error

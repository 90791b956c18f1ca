"""A pool's role machines, connected in one thread. Every message is encoded and decoded on its way."""

import itertools
from collections import Counter, deque

from dsdproto.effects import AfterSent, Compute, Computed, LinkDown, LinkUp, Received, Refuse, Send, TimerFired
from dsdproto.registry import MAX_PAYLOAD, Feature, Role
from dsdproto.roles._pipeline_stages import GroupConfig
from dsdproto.roles._pool_stages import PoolGroup
from dsdproto.roles.stage import Stage
from dsdproto.wire.codec import decode_payload, encode_payload
from dsdproto.wire.messages import Error, Hello, Limits, ModelOffer, Step
from reference_nodes.runtime.stage_executor import PoolStageExecutor

FEATURES = frozenset({Feature.LAYERS, Feature.SEQUENCES})


def offer_of(held, vocabulary_size):
    return ModelOffer(
        role=int(Role.STAGE), name=held.name, vocabulary_size=vocabulary_size, vocabulary_digest=bytes(32),
        max_context=held.max_context, profile_text=held.text, layers=(held.part.start, held.part.stop),
        digests=b"".join(held.digests), slots=held.slots, sequences=held.sequences, saved_slots=held.saved_slots,
    )  # fmt: skip


def link_up(link, role, *offers, max_payload=MAX_PAYLOAD):
    hello = Hello(
        version_min=1, version_max=1, node_id=bytes([link % 256]) * 32, instance=bytes(8), roles=(int(role),),
        cluster=bytes(16), features=tuple(sorted(FEATURES)), models=offers, nonce=bytes(16), agent="test",
        limits=Limits(max_payload=max_payload, max_channels=16, heartbeat_ms=1000),
    )  # fmt: skip
    return LinkUp(link, hello, FEATURES, dialer=role == Role.STAGE)


class Pool:
    """The stages of a verifier that holds `held`. `ask` is what its model calls."""

    def __init__(self, held, limits, vocabulary_size, max_payload=MAX_PAYLOAD):
        self._vocabulary_size, self._max_payload = vocabulary_size, max_payload
        channels = itertools.count(1, 2)
        config = GroupConfig(offer_of(held, vocabulary_size), held.total)
        self.group = PoolGroup(config, lambda _: next(channels), limits=limits)
        self.stages, self.now, self._links = {}, 0.0, itertools.count(10)
        self.steps, self.refusals = Counter(), []
        """The STEP messages that each link has carried, and the errors of the stages."""
        self.before_step = lambda link: None
        self._events, self._answers = deque(), deque()

    def add(self, backend):
        """Connect a stage, and return its link."""
        link, offer = next(self._links), offer_of(backend.held, self._vocabulary_size)
        self.stages[link] = Stage((offer,)), PoolStageExecutor(backend)
        self.stages[link][0].handle(link_up(link, Role.VERIFIER), self.now)
        self.group.up(link_up(link, Role.STAGE, offer, max_payload=self._max_payload), self.now)
        self._run()
        return link

    def remove(self, link):
        self._at_stage(link, LinkDown(link, "killed"))
        del self.stages[link]
        self.group.down(link, "killed", self.now)

    def ask(self, wanted):
        self.group.wanted("job", wanted, self.now)
        self._run()
        if not self._answers:  # Nothing holds some layers, so time passes until the verifier gives up.
            self.now += self.group.config.patience
            self._run()
        return self._answers.popleft()

    def _run(self):
        """Deliver messages until the model has an answer, so that later passes are still on their way."""
        while True:
            self.group.settle(self.now)
            for effect in self.group.taken():
                if isinstance(effect, Compute):
                    self._answers.append(effect.work)
                elif isinstance(effect, Send | AfterSent):
                    self._events.append(effect)
                assert not isinstance(effect, Refuse), effect
            if self._answers or not self._events:
                return
            self._deliver(self._events.popleft())

    def _deliver(self, event):
        if isinstance(event, AfterSent):
            self.group.fired(event.key[1], self.now)
        elif isinstance(event, Received):
            if (event.link, event.channel) in self.group.seats:
                self.group.received(event, self.now)
        else:
            if isinstance(event.message, Step) and event.link in self.stages:
                self.steps[event.link] += 1
                self.before_step(event.link)
            if event.link in self.stages:
                self._at_stage(event.link, self._received(event))

    def _received(self, send):
        payload = encode_payload(send.message)
        assert len(payload) <= self._max_payload
        return Received(send.link, send.channel, decode_payload(type(send.message), payload))

    def _at_stage(self, link, event):
        stage, executor = self.stages[link]
        for effect in stage.handle(event, self.now):
            if isinstance(effect, Compute):
                self._at_stage(link, Computed(effect.job, executor.run(effect.work)))
            elif isinstance(effect, Refuse):
                self.refusals.append(effect.error)
                error = Error(code=int(effect.error.code), clause=effect.error.clause, text=effect.error.text[:200])
                self._events.append(Received(link, effect.channel, error))
            elif isinstance(effect, AfterSent):
                self._at_stage(link, TimerFired(effect.key))
            else:
                self._events.append(self._received(effect))

"""A drafter role and its model, driven by hand, so that no leader's policy decides what it computes."""

from dsdpmodels.base import capacity_of, prefix_cache_of
from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.effects import Compute, Computed, LinkUp, Received, Send, SetTimer
from dsdproto.registry import Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.wire.messages import Attach, Detach, Propose
from reference_nodes.runtime.executors import DraftExecutor
from tests.support.simulated_cluster import contract, hello, offer


class DrafterDriver:
    """Links 1 and 2 lead to different leaders."""

    def __init__(self, backend, **config):
        limits = {"positions": capacity_of(backend), "prefix_cache": prefix_cache_of(backend)}
        self.drafter = Drafter(DrafterConfig(offer(Role.DRAFTER, "draft"), **limits, **config))
        self.backend, self.executor = backend, DraftExecutor(backend, skips_context=True)
        self.now, self.channel, self.timers, self.proposed = 0.0, 0, {}, None
        for link in (1, 2):
            self.handle(LinkUp(link, hello(f"leader{link}", [Role.LEADER], []), frozenset(), False))

    def load_models(self, *roles):
        """Announce that the drafter's own node now has models for these roles."""
        models = [offer(role, "model") for role in roles]
        self.handle(LinkUp(LOCAL_LINK, hello("node", roles, models), frozenset(), True))

    def handle(self, event):
        self.perform(self.drafter.handle(event, self.now))

    def perform(self, effects):
        for effect in effects:
            match effect:
                case Compute(job, work):
                    self.handle(Computed(job, self.executor.run(work)))
                case SetTimer(key, at):
                    self.timers[key] = at
                case Send(message=Propose(tokens=tokens)):
                    self.proposed = tokens

    def turn(self, prompt, domain=b"d" * 32, link=1, detach=True, credit=1):
        """Draft one token after the prompt, and return the rows that the model computed for it."""
        before, self.channel, self.proposed = self.backend.counters.rows, self.channel + 1, None
        limits = {"credit": credit, "window": 1, "width": 1}
        attach = Attach(session=bytes(16), contract=contract(prompt), committed=(), cache_domain=domain, **limits)
        self.handle(Received(link, self.channel, attach))
        assert bool(self.proposed) == bool(credit)
        if detach:
            self.handle(Received(link, self.channel, Detach(reason=0)))
        return self.backend.counters.rows - before

"""Draw a cluster and its users from a seed, and follow their requests."""

import math
import random
from dataclasses import dataclass, field

from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import vocabulary_of
from dsdproto import _testing
from dsdproto.effects import LOCAL_NEAR
from dsdproto.registry import Role
from dsdproto.roles.client import Client, Committed, Completed, Failed, SessionItem
from tests.support.real_sizes.models import SIZES, TM1
from tests.support.real_sizes.network import Network

MAX_PROMPT, ANSWER_TOKENS = 32_000, 24
SLOWEST, FASTEST = 5e6, 10e9
"""Bits per second."""
TIMEOUT_S = 1e6


@dataclass
class Request:
    contract: object
    sent_at: float
    first_token_at: float = math.inf
    tokens: list = field(default_factory=list)
    end: object = None

    @property
    def wait_s(self):
        return self.first_token_at - self.sent_at


class Scenario:
    """Whatever is not given is drawn. Half of all draws are one end of their range."""

    def __init__(self, seed, model=None, machines=None, bits_per_s=None, tokens_per_s=None):
        self.rng = random.Random(seed)
        self.model = model or self.rng.choice([*SIZES])
        self.size, self.machines = SIZES[self.model], machines or self.rng.randint(2, 4)
        self._bits_per_s, self._tokens_per_s = bits_per_s, tokens_per_s
        self.network, self.requests = Network(self._draw_link), {}
        print(f"seed {seed}: {self.model} on {self.machines} machines")

    def draw(self, low, high):
        return self.rng.choice([low, high, *(low * (high / low) ** self.rng.random() for _ in range(2))])

    def _draw_link(self):
        return self._bits_per_s or self.draw(SLOWEST, FASTEST), self.draw(0.0001, 0.01)

    def row_s(self, slowest, fastest):
        """Return a machine's seconds per row, from a range of prefill speeds in tokens per second."""
        return 1 / (self._tokens_per_s or self.draw(slowest, fastest))

    def start(self, name, model=None, leads=False):
        machine = self.network.start(f"machine {name}", (Role.CLIENT, Role.LEADER) if leads else (), model)
        machine.on_deliver = self._delivered
        return machine

    def settle(self):
        """Let the machines meet, and a leader time its verifiers."""
        self.network.run_until(lambda: False, 60)

    def prompt(self, length=None):
        return tuple(self.rng.choices(range(500), k=length or int(self.draw(20, MAX_PROMPT))))

    def ask(self, machine, prompt, after_s=0.0, images=None, max_tokens=ANSWER_TOKENS):
        named = {"images": images, "model": TM1} if images else {}
        contract = _testing.contract(prompt, max_tokens, vocabulary_of(locate(TM1)), **named)
        session = len(self.requests).to_bytes(16)
        request = self.requests[session] = Request(contract, self.network.now + after_s)

        def send():
            link, node, client = LOCAL_NEAR, machine.machine, Client(session, contract, 0, False, followers=1)
            effects = node.roles[Role.CLIENT].open(client, link, node.channel(link), node.links[link].features)
            machine.perform(node.perform(Role.CLIENT, effects, machine.now))

        self.network.at(request.sent_at, send)
        return request

    def _delivered(self, item):
        if isinstance(item, SessionItem):
            request = self.requests[item.session]
            if isinstance(item.item, Committed):
                request.first_token_at = min(request.first_token_at, self.network.now)
                request.tokens += item.item.tokens
            elif isinstance(item.item, Completed | Failed):
                request.end = item.item

    def finish(self):
        """Run until all requests have ended. Each must have its whole answer, and no link may have closed."""
        requests = self.requests.values()
        self.network.run_until(lambda: all(request.end for request in requests), TIMEOUT_S)
        assert self.network.lost_links == []
        for request in requests:
            assert isinstance(request.end, Completed), (len(request.contract.prompt), request.end)
            assert len(request.tokens) == request.contract.max_tokens

"""Random combinations of cost curve, acceptance, link and shared cores, on the simulated clock."""

import random
from dataclasses import dataclass
from functools import cached_property
from heapq import heappop, heappush
from itertools import product
from math import exp, log

from dsdplab.simulator.plan.acceptance import IidProcess
from tests.core.phones import Device, HomeCluster

TOKENS = 300


@dataclass(frozen=True)
class Setup:
    seed: int
    target: Device
    drafter: Device
    place: str
    """where the drafter runs: on the target's "shared" cores, on a "spare" core, or "remote"
    """
    rtt: float

    def speedup(self, **config):
        """Return the speedup over no drafting for the first response of a leader without measurements."""
        local_drafter = None if self.place == "remote" else self.drafter
        cluster = HomeCluster(self.target, local_drafter, one_core=self.place == "shared", luck=self.seed, **config)
        if local_drafter is None:
            cluster.join("drafter", self.drafter, self.rtt, guest=False, expansions=2)
        return self.target.step / cluster.seconds_per_token(TOKENS)

    def best_fixed(self):
        """The best of no drafts and of all fixed windows, as chains or trees, with and without drafting ahead."""
        ahead = (False,) if self.place == "shared" else (False, True)
        return max(1.0, *(self.fixed(*setting) for setting in product(range(1, 17), (1, 3), ahead)))

    @cached_property
    def ranks(self):
        """Return the rank of each output token among the drafter's choices."""
        process = IidProcess(self.drafter.rates, self.seed)
        return [process.rank_at(0, position)[0] for position in range(TOKENS + 32)]

    def fixed(self, size, width, ahead):
        """Replay the same answer with the `size` likeliest drafts in each round. Role machines would take too long."""
        tree, leaves = set(), [(-1.0, ())]
        while len(tree) <= size:
            negative_probability, path = heappop(leaves)
            tree.add(path)
            for rank in range(width):
                heappush(leaves, (negative_probability * self.drafter.rates[rank], (*path, rank)))
        depth, inner = max(map(len, tree)), len({path[:-1] for path in tree})
        drafting = depth * self.drafter.step + (inner - depth) * self.drafter.row
        verifying = self.target.step + size * self.target.row
        position, seconds, wait = 1, 0.0, 0.0
        while position < TOKENS:
            path = ()
            while path in tree:
                path = (*path, self.ranks[position + len(path)])
            position, seconds = position + len(path), seconds + wait + verifying
            if ahead and not any(path):
                wait = max(drafting + self.drafter.step - verifying, 0.0)
            else:
                needs_prefill = not ahead and len(path) > depth
                wait = drafting + needs_prefill * self.drafter.reading + self.rtt * (self.place == "remote")
        return (position - 1) * self.target.step / seconds


def random_setup(seed):
    """Draw a machine between a GPU (extra rows are free) and a Zen 1 at 4 bits (four rows cost 2.8 times one)."""
    rng = random.Random(seed)

    def between(low, high):
        return exp(rng.uniform(log(low), log(high)))

    forward, row = between(0.01, 0.4), rng.choice([between(0.003, 0.1), rng.uniform(0.1, 0.65)])
    step, first = forward * between(0.02, 0.6), rng.uniform(0.05, 0.95)
    rates = first, min(first, 0.3 * (1 - first)), min(first, 0.15 * (1 - first))
    target = Device(forward, row * forward, row * forward, jitter=0.05)
    drafter = Device(step, row * step, row * step, rates, jitter=0.05)
    place = rng.choice(["shared", "shared", "spare", "remote", "remote"])
    return Setup(seed, target, drafter, place, between(3e-4, 0.1))

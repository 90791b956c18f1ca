"""Random home clusters on the real leader, verifier and drafter state machines, to test the scheduler.

Models are replaced by their timing, and messages skip the codec. Prefills can be shared, but there is no KV cache
transfer, so every migration pays for a whole prefill. Users on the first machine ask one question after another.
"""

from __future__ import annotations

import random
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations
from math import exp, log
from typing import Any

from dsdplab.simulator.world import ALL_FEATURES, SimNode, World
from dsdproto import _testing
from dsdproto.effects import LOCAL_NEAR, Computed, Received
from dsdproto.node import NodeMachine
from dsdproto.registry import Feature, Role
from dsdproto.roles import work as w
from dsdproto.roles.client import Client, Clients, Committed, Completed, Failed
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.stage import Stage
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.verifier._assistant import Assistant
from dsdproto.roles.verifier._pipeline import Pipeline, PipelineConfig
from dsdproto.wire.messages import Kept, ModelOffer, Passed, Rows

LAYERS = 24
ROW_BYTES, BYTES_SCALE = 8, 1024
"""A row, or one layer's state of a position, is 8 KiB on the link, as in SmolLM2-1.7B, but only 8 bytes in memory."""
PASS_S, ROW_S = 0.1, 0.024
"""Seconds at speed 1: for a memory-bound forward pass, and per row of a compute-bound one."""
DRAFT_SHARE = 0.1
"""A draft model's time, relative to the target's."""
ACCEPTANCE = 0.7
RESPONSES = 10
TARGET = ModelOffer(
    role=int(Role.VERIFIER), name="target", vocabulary_size=512, vocabulary_digest=bytes(32), max_context=8192,
    profile=b"\1" * 32, profile_text="simulated",
)  # fmt: skip
STAGE = replace(TARGET, role=int(Role.STAGE), layers=(0, LAYERS), digests=bytes(32 * LAYERS))
DRAFT = replace(TARGET, role=int(Role.DRAFTER), name="draft", profile=None, profile_text=None)


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine that holds the target, and its link to the home's switch."""

    speed: float = 1.0
    rtt: float = 0.0
    bits_per_s: float = 1e9
    drafts: bool = False
    loads: tuple[tuple[int, float, float], ...] = ()
    """changes of load: number of a response, seconds after its start, and the processor share left from then on"""
    context: int = TARGET.max_context


@dataclass(frozen=True, slots=True)
class Request:
    prompt: int = 40
    tokens: int = 48
    pause: float = 3.0
    """idle seconds before the request is sent"""


def draw(seed: int) -> tuple[list[Machine], list[Request]]:
    """Return two to eight machines with unequal speeds, links and changing loads, and ten requests."""
    rng = random.Random(seed)

    def log_uniform(low: float, high: float) -> float:
        return exp(rng.uniform(log(low), log(high)))

    def loads(chance: float, latest: float) -> tuple[tuple[int, float, float], ...]:
        begin = rng.randrange(RESPONSES)
        busy = begin, rng.uniform(0.0, latest), log_uniform(0.1, 0.6)
        free = begin + rng.randint(1, RESPONSES), rng.uniform(0.0, latest), 1.0
        return (busy, free) if rng.random() < chance else ()

    drafts = rng.random() < 0.5
    # The first machine's load changes between responses, so that it hits the same work with and without the others.
    machines = [Machine(drafts=drafts, loads=loads(0.25, 0.0))]
    for _ in range(rng.randint(1, 7)):
        link = log_uniform(0.0003, 0.3), log_uniform(1e6, 1e9)
        machines.append(Machine(log_uniform(0.25, 3.0), *link, drafts and rng.random() < 0.5, loads(0.5, 4.0)))
    prompts = [round(log_uniform(300, 1000) if rng.random() < 0.1 else log_uniform(20, 120)) for _ in range(RESPONSES)]
    return machines, [Request(prompt, rng.randint(24, 64), rng.choice((0.0, 2.0, 10.0))) for prompt in prompts]


def token_at(prompt: int, position: int) -> int:
    """Return the target's token at a position of the text that begins with the token ``prompt``."""
    return hash((prompt, position, position * position)) % 499


class _Computer:
    """One processor, which a machine's target and draft model share equally while both have work."""

    def __init__(self, world: World, node: SimNode, speed: float, rng: random.Random) -> None:
        self._world = world
        self._node = node
        self._speed = speed
        self._rng = rng
        self._share = 1.0
        self._jobs: dict[Role, list[_Job]] = {Role.VERIFIER: [], Role.DRAFTER: []}
        self._updated = 0.0
        self._version = 0
        self._cached: dict[Hashable, int] = {}
        self._stage_layers = 0

    def set_share(self, share: float) -> None:
        self._account()
        self._share = share
        self._reschedule()

    def submit(self, job: Any, work: Any) -> None:
        result, seconds = self._run(work)
        self._account()
        self._jobs[job[0]].append(_Job(job, result, seconds * self._rng.lognormvariate(0.0, 0.04), self._world.now))
        self._reschedule()

    def _running(self) -> tuple[list[_Job], float]:
        jobs = [queue[0] for queue in self._jobs.values() if queue]
        return jobs, self._speed * self._share / max(len(jobs), 1)

    def _account(self) -> None:
        jobs, rate = self._running()
        for job in jobs:
            job.left -= rate * (self._world.now - self._updated)
        self._updated = self._world.now

    def _reschedule(self) -> None:
        self._version += 1
        jobs, rate = self._running()
        if jobs:
            job = min(jobs, key=lambda each: each.left)
            self._world.at(self._world.now + max(job.left, 0.0) / rate, self._finish, self._version, job)

    def _finish(self, version: int, job: _Job) -> None:
        if version != self._version:
            return
        self._account()
        queue = self._jobs[job.id[0]]
        queue.pop(0)
        if queue:
            queue[0].started = self._world.now
        self._reschedule()
        result = job.result
        if result is not None:  # Its `seconds` is the share of the job that the executor would report.
            result = replace(result, seconds=result.seconds * (self._world.now - job.started))
        self._node.handle(Computed(job.id, result))

    def _run(self, work: Any) -> tuple[Any, float]:
        match work:
            case w.VerifyWork():
                return self._verify(work)
            case w.DraftWork():
                rows = sum([self._draft_rows(item) for item in work.expand])
                return w.DraftDone(tuple(map(_drafts, work.expand)), 1.0), DRAFT_SHARE * _pass_s(rows)
            case w.SeatWork():
                self._stage_layers = work.last - work.first
            case w.LayersWork(restore=True):
                return w.LayersDone(b"", 1.0), 0.0
            case w.LayersWork():
                seconds = _pass_s(len(work.slots)) * self._stage_layers / LAYERS
                return w.LayersDone(work.rows, 1.0, work.rows * self._stage_layers), seconds
        return None, 0.0

    def _draft_rows(self, item: w.ExpandItem) -> int:
        key = "draft", item.session, item.skipped
        return self._missing(key, len(item.prefix) - len(item.skipped)) + len(item.nodes)

    def _missing(self, key: Hashable, length: int) -> int:
        """Mark ``length`` positions as cached, and return how many of them were not."""
        had = self._cached.get(key, 0)
        self._cached[key] = max(length, had)
        return max(length - had, 0)

    def _verify(self, work: w.VerifyWork) -> tuple[w.VerifyDone, float]:
        output, prefill_s = self._prefill(work.prefill) if work.prefill else (b"", 0.0)
        rows = sum([self._missing(item.session, len(item.prefix)) + len(item.tokens) for item in work.score])
        walks = tuple(map(_walk, work.score))
        for item, walk in zip(work.score, walks):
            self._cached[item.session] += len(walk.tokens) - 1
        score_s = _pass_s(rows)
        prefilled = self._cached.get(work.prefill.session, 0) if work.prefill else None
        total = prefill_s + score_s
        return w.VerifyDone(walks, prefilled, rows, score_s / total if total else 0.0, begun=output), total

    def _prefill(self, item: w.PrefillItem) -> tuple[bytes, float]:
        step = item.pipeline
        if step is None:
            end = min(self._cached.get(item.session, 0) + item.budget, len(item.prefix))
            return b"", _pass_s(self._missing(item.session, end))
        if step.handed is not None:
            self._missing(item.session, step.handed + step.count)
            return b"", _pass_s(step.count + bool(step.seam))
        if step.export:
            return bytes(step.count * ROW_BYTES * (LAYERS - step.layers)), 0.0
        layers = LAYERS - step.layers if step.rows else step.layers
        return bytes(step.count * ROW_BYTES), _pass_s(step.count) * layers / LAYERS


@dataclass(slots=True)
class _Job:
    id: Any
    result: Any
    left: float
    started: float


def _pass_s(rows: int) -> float:
    return max(PASS_S + 0.15 * ROW_S * (rows - 1), ROW_S * (rows + 0.5)) if rows else 0.0


def _walk(item: w.ScoreItem) -> w.Walked:
    children = {pair: number for number, pair in enumerate(zip(item.parents, item.tokens), start=1)}
    node = 0
    tokens: list[int] = []
    while len(tokens) < item.limit:
        tokens.append(token_at(item.prefix[0], len(item.prefix) + len(tokens)))
        if (node, tokens[-1]) not in children:
            break
        node = children[node, tokens[-1]]
    return w.Walked(node, tuple(tokens), 1)


def _drafts(item: w.ExpandItem) -> tuple[tuple[w.Child, ...], ...]:
    depths = [0]
    for parent in item.parents:
        depths.append(depths[parent] + 1)
    tokens = [token_at(item.prefix[0], len(item.prefix) + depths[node]) for node in item.nodes]
    return tuple([(w.Child(token + (token >= 499 * ACCEPTANCE), 8),) for token in tokens])


class HomeNetwork(World):
    """A cluster whose first machine leads. ``verifier`` pins all sessions to the machine with that index."""

    def __init__(self, machines: Sequence[Machine], seed: int = 0, verifier: int | None = None) -> None:
        super().__init__()
        self.texts: list[list[int]] = []
        self._rng = random.Random(seed)
        self._machines = {str(number): machine for number, machine in enumerate(machines)}
        self._computers: dict[str, _Computer] = {}
        self._free: dict[tuple[str, str], tuple[float, float]] = {}
        """by sender and receiver, when the last message has left, and when it arrives"""
        self._clients = Clients()
        self._running: dict[bytes, list[int]] = {}
        """the text of each running response, by session id"""
        self.verifiers: list[Verifier] = []
        nodes = [self._node(name, machine) for name, machine in self._machines.items()]
        first = self._first = nodes[0]
        config = LeaderConfig() if verifier is None else LeaderConfig(placement=None)
        self.leader = Leader(config, first.machine.channel)
        first.machine.roles |= {Role.LEADER: self.leader, Role.CLIENT: self._clients}
        first.on_deliver = self._deliver
        for node in nodes:
            self.add(node)
        for one, other in combinations(self._machines, 2):
            self.connect(other, one, features=ALL_FEATURES - {Feature.STATE})
        ids = [node.machine.hello.node_id for node in (nodes if verifier is None else [nodes[verifier]])]
        first.perform(first.machine.perform(Role.LEADER, self.leader.prefer(tuple(ids), 0.0), 0.0))

    def _node(self, name: str, machine: Machine) -> SimNode:
        roles = [Role.VERIFIER] + [Role.DRAFTER] * machine.drafts + [Role.CLIENT, Role.LEADER] * (name == "0")
        target = replace(TARGET, max_context=machine.context)
        core = NodeMachine(_testing.hello(name, roles, [target] + [DRAFT] * machine.drafts))
        pipeline = Pipeline(PipelineConfig(STAGE, ROW_BYTES, ROW_BYTES, core.channel, TARGET.profile))
        config = VerifierConfig(target, remembers=True)
        self.verifiers.append(Verifier(config, pipeline=pipeline, assistant=Assistant(Stage((STAGE,)))))
        core.roles[Role.VERIFIER] = self.verifiers[-1]
        if machine.drafts:
            core.roles[Role.DRAFTER] = Drafter(DrafterConfig(DRAFT))
        node = SimNode(name, core, dict.fromkeys(roles, (lambda work: work, lambda work: 0.0)))
        self._computers[name] = _Computer(self, node, machine.speed, self._rng)
        return node

    def compute(self, node: SimNode, job: Any, result: Any, took: float) -> None:
        """Queue a job on its machine's processor. ``result`` is still the work."""
        self._computers[node.name].submit(job, result)

    def send(self, node: SimNode, number: int, channel: int, message: Any) -> None:
        far = self.other_end(node, number)
        assert far is not None
        pair = node.name, far[0].name
        ends = [self._machines[name] for name in pair]
        data = message.state if type(message) is Kept else message.rows if type(message) in (Rows, Passed) else b""
        left, arrives = self._free.get(pair, (0.0, 0.0))
        left = max(left, self.now) + 8 * (100 + BYTES_SCALE * len(data)) / min([end.bits_per_s for end in ends])
        arrives = max(arrives, left + (ends[0].rtt + ends[1].rtt) * self._rng.uniform(0.4, 0.6))
        self._free[pair] = left, arrives
        self.at(arrives, far[0].handle, Received(far[1], channel, message))

    def _deliver(self, item: Any) -> None:
        news = getattr(item, "item", None)
        if isinstance(news, Failed):
            raise RuntimeError(f"a simulated response failed: {news}")
        if isinstance(news, Committed):
            self._running[item.session] += news.tokens
        if isinstance(news, Completed):
            del self._running[item.session]

    def wait(self, seconds: float) -> None:
        done: list[bool] = []
        self.at(self.now + seconds, done.append, True)
        self.run(partial(bool, done))

    def ask(self, request: Request, users: int = 1) -> float:
        """Return the seconds until all responses have ended, if that many users send the next request at once."""
        self.wait(request.pause)
        begin = self.now
        for _ in range(users):
            self._open(request)
        self.run(lambda: not self._running)
        return self.now - begin

    def _open(self, request: Request) -> None:
        number = len(self.texts)
        self.texts.append([])
        for name, machine in self._machines.items():
            for _, after, share in [load for load in machine.loads if load[0] == number]:
                self.at(self.now + after, self._computers[name].set_share, share)
        prompt = (number, *[500 + position % 11 for position in range(request.prompt - 1)])
        contract = _testing.contract(prompt, request.tokens, (TARGET.vocabulary_size, TARGET.vocabulary_digest))
        client = Client(self._rng.randbytes(16), contract, 8, False, domain=bytes(32), followers=1)
        core = self._first.machine
        effects = self._clients.open(client, LOCAL_NEAR, core.channel(LOCAL_NEAR), ALL_FEATURES)
        self._running[client.session] = self.texts[-1]
        self._first.perform(core.perform(Role.CLIENT, effects, self.now))

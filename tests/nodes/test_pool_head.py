"""A pool's verifier: the trial pass, backoff from broken stages, and the handover from a draining one."""

import heapq
import itertools
from dataclasses import replace

import pytest

from dsdpmodels._testmodel.pipeline import Tm1Stage
from dsdpmodels.base import BackendError
from dsdproto._sequences import runs_of
from dsdproto.effects import Compute, Computed, Received, Refuse, Send, SetTimer, Show, TimerFired
from dsdproto.registry import OperationKind, Role
from dsdproto.roles._pipeline_stages import GroupConfig
from dsdproto.roles._pool_head import PoolHead
from dsdproto.roles._pool_stages import PoolFault, PoolGroup
from dsdproto.roles.stage import Stage
from dsdproto.roles.verifier import VerifierConfig
from dsdproto.roles.work import RowsGiven, StepsWanted, VerifyDone, Walked
from dsdproto.testmodel import LAYERS
from dsdproto.wire.messages import Operation, SequenceLimits, Step
from reference_nodes.runtime.stage_executor import PoolStageExecutor
from tests.support.pool import link_up, offer_of

FIRST, VOCABULARY, HOUR_S = 12, 4096, 3600


class FlakyStage(Tm1Stage):
    """`faults`: how many of its next seats ("seat") or passes ("step") fail."""

    def __init__(self, first=0, last=FIRST, **faults):
        super().__init__("", range(first, last), 4096)
        self.faults = faults
        self.seats = self.passes = 0

    def _fail(self, kind):
        if self.faults.get(kind):
            self.faults[kind] -= 1
            raise BackendError(f"no {kind} today")

    def open_sequences(self, slots, limits):
        self.seats += 1
        self._fail("seat")
        super().open_sequences(slots, limits)

    def step(self, step):
        self._fail("step")
        self.passes += 1
        return super().step(step)


class Machines:
    """A `PoolHead` and its stages on a virtual clock. Like llama.cpp, the model repeats a failed pass once."""

    def __init__(self, own_error=""):
        held = replace(Tm1Stage("", range(FIRST, LAYERS), 4096).held, sequences=None)
        own, channels = offer_of(held, VOCABULARY), itertools.count(1, 2)
        config = VerifierConfig(replace(own, role=int(Role.VERIFIER), layers=None, digests=None))
        group = PoolGroup(GroupConfig(own, LAYERS), lambda _: next(channels), limits=SequenceLimits(sequences=4))
        self.head = PoolHead(config, group=group, complete=lambda layout: config)
        self.own_error, self.now, self.offered_at, self.trials, self.cached = own_error, 0.0, None, 0, set()
        self.stages, self._queue, self._order = {}, [], itertools.count()

    def add(self, backend):
        link, offer = 10 + len(self.stages), offer_of(backend.held, VOCABULARY)
        self.stages[link] = Stage((offer,)), PoolStageExecutor(backend)
        self.stages[link][0].handle(link_up(link, Role.VERIFIER), self.now)
        self._post(None, link_up(link, Role.STAGE, offer))
        return link

    def drain(self, link):
        self._perform(link, self.stages[link][0].leave(60, self.now))

    def seated(self):
        return sorted(link for link, (stage, _) in self.stages.items() if stage.tenant)

    def run(self, seconds):
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            self.now, _, link, event = heapq.heappop(self._queue)
            self._perform(link, (self.head if link is None else self.stages[link][0]).handle(event, self.now))
        self.now = end

    def _post(self, link, event, at=None):
        heapq.heappush(self._queue, (at or self.now + 0.001, next(self._order), link, event))

    def _perform(self, link, effects):
        for effect in effects:
            if isinstance(effect, Send | Refuse):
                message = effect.message if isinstance(effect, Send) else effect.error.reply
                self._post(effect.link if link is None else None, Received(effect.link, effect.channel, message))
            elif isinstance(effect, Compute):
                run = self._model if link is None else self.stages[link][1].run
                self._post(link, Computed(effect.job, run(effect.work)))
            elif isinstance(effect, SetTimer):
                self._post(link, TimerFired(effect.key), effect.at)
            elif isinstance(effect, Show):
                self.offered_at = self.now

    def _model(self, work):
        if not isinstance(work, RowsGiven):
            self.cached -= set(work.release)
            if not work.score:
                return VerifyDone((), None, 0, 0.0)
            self.trials, self._attempts, (self._item,) = self.trials + 1, 0, work.score
        elif work.rows or self._attempts == 2:
            self.cached.add(self._item.session)
            error = self.own_error if work.rows else work.error or "a machine was replaced"
            return VerifyDone((error or Walked(0, (1,), 0),), None, 0, 0.0)
        self._attempts += 1
        empty = Operation(kind=int(OperationKind.TRUNCATE), sequence=0, other=0, length=0)
        tokens = self._item.prefix
        return StepsWanted((Step(job=0, operations=(empty,), runs=runs_of([(0,)] * len(tokens)), tokens=tokens),), 8)


def test_the_model_is_offered_after_a_pass_through_every_stage():
    machines, stages = Machines(), [FlakyStage(0, 6), FlakyStage(6, FIRST)]
    for each in stages:
        machines.add(each)
    while not machines.head.group.ready:
        machines.run(0.001)
    assert not machines.head.is_complete and machines.offered_at is None
    machines.run(1)
    assert machines.head.is_complete and machines.offered_at
    assert ([each.passes for each in stages], machines.cached) == ([1, 1], set())


@pytest.mark.parametrize("kind", ["seat", "step"])
def test_one_fault_is_retried_without_a_report(kind):
    machines = Machines()
    machines.add(FlakyStage(**{kind: 1}))
    for _ in range(200):
        machines.run(0.01)
        assert machines.head.fault is None
    assert machines.head.is_complete


@pytest.mark.parametrize("kind", ["seat", "step"])
def test_a_broken_stage_is_reported_and_asked_ever_less_often(kind):
    machines, stage = Machines(), FlakyStage(**{kind: 1000})
    link = machines.add(stage)
    machines.run(2)
    assert machines.head.fault == PoolFault(bytes([link]) * 32, f"no {kind} today")
    machines.run(HOUR_S)
    assert machines.offered_at is None and 10 < stage.seats < 20
    stage.faults.clear()
    machines.run(301)
    assert machines.head.is_complete and machines.head.fault is None


def test_a_spare_replaces_a_broken_stage():
    machines = Machines()
    machines.add(FlakyStage(step=1000))
    spare = machines.add(FlakyStage())
    machines.run(2)
    assert (machines.head.is_complete, machines.head.fault, machines.seated()) == (True, None, [spare])


def test_the_verifier_reports_a_fault_of_its_own_layers():
    machines = Machines(own_error="out of memory")
    machines.add(FlakyStage())
    machines.run(HOUR_S)
    assert (machines.offered_at, machines.head.fault) == (None, PoolFault(None, "out of memory"))
    assert 10 < machines.trials < 20


@pytest.mark.parametrize("spare_is_late", [False, True])
def test_a_draining_stage_hands_over_to_a_spare(spare_is_late):
    machines = Machines()
    draining, other = machines.add(FlakyStage(0, 6)), machines.add(FlakyStage(6, FIRST))
    machines.run(1)
    if spare_is_late:
        machines.drain(draining)
        machines.run(HOUR_S)
        assert machines.seated() == [draining, other]
    spare = machines.add(FlakyStage(0, 6))
    machines.run(1)
    machines.drain(draining)
    machines.run(1)
    assert (machines.seated(), machines.head.is_complete, machines.head.group.losses) == ([other, spare], True, 0)


def test_a_draining_stage_continues_while_its_spare_refuses():
    machines, spare = Machines(), FlakyStage(seat=3)
    draining = machines.add(FlakyStage())
    machines.run(1)
    link = machines.add(spare)
    machines.drain(draining)
    machines.run(5)
    assert (machines.seated(), machines.head.is_complete, spare.seats) == ([draining], True, 2)
    machines.run(60)
    assert machines.seated() == [link]

"""The browser drafter (a "tab") on a manual clock: its link, its KV cache, and parity with the reference drafter."""

from __future__ import annotations

import random
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from math import inf
from typing import Any

import pytest

from conformance.examples.python import models
from dsdproto import _testing
from dsdproto.effects import Compute, Computed, LinkUp, Received, Send, SetTimer, TimerFired
from dsdproto.policy import acceptance
from dsdproto.registry import DetachReason, ErrorCode, Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.sampling.adjust import Adjuster
from dsdproto.testmodel import context_of
from dsdproto.wire.messages import Advance, Attached, Contract, Detach, Propose
from dsdproto.wire.parameters import Parameters, encode_parameters
from tests.http.tab.node_driver import DRAFT, FEATURES, Tab, attach, contract, node_process
from tests.suite.nodejs_example import needs_node

pytestmark = needs_node
Process = subprocess.Popen[str]


@pytest.fixture(scope="module")
def process() -> Iterator[Process]:
    with node_process() as running:
        yield running


def connected_tab(process: Process, **options: Any) -> Tab:
    tab = Tab(process, **options)
    tab.do("start")
    tab.accept()
    return tab


def token_range(count: int, first: int = 10) -> tuple[int, ...]:
    return tuple(range(first, first + count))


def run_to_first_draft(tab: Tab, channel: int, prompt: tuple[int, ...]) -> list[int]:
    """Run a session up to its first draft, and return the row count of each forward pass."""
    tab.send(channel, attach(contract(prompt)))
    tab.do("wait", 500)
    assert [type(message) for _, message in tab.take_messages()] == [Attached, Propose]
    tab.send(channel, Detach(reason=0))
    return tab.take_events("forward")


# ---------------------------------------------------------------- the link


def test_reconnect_backs_off_and_resets_after_a_stable_link(process: Process) -> None:
    """Connects fail for a minute, then one succeeds and drops. Status reports ("tell" events) show each change."""
    tab = Tab(process)
    tab.do("break", "connect")
    tab.do("start")
    tab.do("wait", 60_000)
    pauses = [after - before for before, after in pairwise(tab.take_events("dial", "at"))]
    for pause, longest in zip(pauses[:7], (500, 1000, 2000, 4000, 8000, 15_000, 15_000), strict=True):
        assert 0.75 * longest <= pause <= longest
    assert [(status["state"], status["fault"]) for status in tab.take_events("tell")] == [("away", "no network")]
    tab.do("break", None)
    while not tab.take_events("dial"):
        tab.do("wait", 1000)
    tab.accept()
    for _ in range(20):
        tab.do("wait", 1000)
    tab.do("lose")
    tab.do("wait", 501)
    assert len(tab.take_events("dial")) == 1
    states = [(status["state"], status["fault"]) for status in tab.take_events("tell")]
    assert states == [("ready", None), ("away", "the link was lost")]


def test_socket_that_never_opens_is_dropped_silently(process: Process) -> None:
    tab = Tab(process)
    tab.do("start")
    tab.do("wait", 10_501)
    assert (tab.take_events("send"), tab.take_events("close", "at"), len(tab.take_events("dial"))) == ([], [10_000], 2)


def test_stop_sends_goodbye_and_restart_keeps_the_cache(process: Process) -> None:
    tab = connected_tab(process)
    tab.send(2, attach(contract(token_range(40))))
    tab.do("wait", 30)
    tab.do("stop")
    tab.do("wait", 60_000)
    assert (tab.close_reason, len(tab.take_events("dial")), tab.take_events("forward")) == (
        "the peer left (reason 0)",
        1,
        [16, 16],
    )
    assert tab.take_events("tell")[-1] == {
        "state": "away",
        "sessions": 0,
        "steps": 0,
        "read": 32,  # prefilled tokens
        "stepMs": 0,
        "fault": None,
    }
    tab.take_messages()
    tab.do("start")
    tab.do("start")
    tab.accept()
    assert (run_to_first_draft(tab, 2, token_range(40)), len(tab.take_events("dial"))) == ([8], 1)


def test_stop_ends_the_dialing_too(process: Process) -> None:
    tab = connected_tab(process)
    tab.do("lose")
    tab.do("stop")
    tab.do("wait", 60_000)
    assert len(tab.take_events("dial")) == 1


def test_a_text_message_ends_the_link(process: Process) -> None:
    tab = connected_tab(process)
    tab.do("text", "hello")
    assert len(tab.take_events("close")) == 1 and "text" in tab.take_events("tell")[-1]["fault"]


def test_resumed_tab_pings_before_timing_out(process: Process) -> None:
    tab = connected_tab(process)
    tab.do("freeze", 60_000)
    tab.do("wait", 999)
    assert (tab.close_reason, tab.take_events("close")) == (None, [])
    tab.do("wait", 4001)  # the reply to its PING arrives after the timeout
    assert tab.close_reason is not None and "HEARTBEAT_TIMEOUT" in tab.close_reason


# ---------------------------------------------------------------- the KV cache


def test_prefix_cache_survives_an_interleaved_chat(process: Process) -> None:
    tab = connected_tab(process)
    assert run_to_first_draft(tab, 2, token_range(40)) == [16, 16, 8]
    assert run_to_first_draft(tab, 4, token_range(20, 500)) == [16, 4]
    assert run_to_first_draft(tab, 6, token_range(45)) == [5]
    assert run_to_first_draft(tab, 8, token_range(45)) == [1]
    assert run_to_first_draft(tab, 10, token_range(30) + token_range(3, 900)) == [3]


def test_cache_evicts_the_tail_of_the_least_recent_sequence(process: Process) -> None:
    tab = connected_tab(process, positions=64)
    for channel, first in ((2, 100), (4, 200), (6, 100), (8, 300)):
        run_to_first_draft(tab, channel, token_range(25, first))
    assert run_to_first_draft(tab, 10, token_range(25, 100)) == [1]
    assert run_to_first_draft(tab, 12, token_range(25, 200)) == [3 * 25 - 64]


def test_an_accepted_draft_is_not_computed_again(process: Process) -> None:
    tab = connected_tab(process)
    tab.send(2, attach(contract(token_range(5)), credit=4, width=1))
    tab.do("wait", 500)
    assert tab.take_events("forward") == [5, 1, 1, 1]
    tab.send(2, Advance(position=9, ref=3, tokens=(1,), credit=1))
    tab.do("wait", 500)
    assert tab.take_events("forward") == [1]
    tab.send(2, Detach(reason=0))
    assert tab.take_events("tell")[-1] == {
        "state": "ready",
        "sessions": 0,
        "steps": 5,
        "read": 4,
        "stepMs": 20,
        "fault": None,
    }


def test_the_newest_session_goes_first_and_stays_when_two_do_not_fit(process: Process) -> None:
    tab = connected_tab(process, positions=64)
    tab.send(2, attach(contract(token_range(30, 100))))
    tab.send(4, attach(contract(token_range(30, 200))))
    tab.do("wait", 500)
    assert [channel for channel, message in tab.take_messages() if isinstance(message, Propose)] == [4, 2]
    tab.send(4, Advance(position=35, ref=0, tokens=token_range(5)))
    assert tab.take_messages() == [(2, Detach(reason=DetachReason.OVERLOADED))]


def test_a_text_that_outgrows_the_cache_is_drafted_to_its_last_position_and_left(process: Process) -> None:
    tab = connected_tab(process, positions=32)
    tab.send(2, attach(contract(token_range(20)), credit=64))
    for position in range(20, 32):
        tab.do("wait", 200)
        last = tab.take_messages()
        tab.send(2, Advance(position=position + 1, ref=0, tokens=(1,)))
    assert [(type(message), message.position) for _, message in last] == [(Propose, 31)]
    assert tab.take_messages() == [(2, Detach(reason=DetachReason.LEAVING))]
    assert "32 positions" in tab.take_events("tell")[-1]["fault"]
    assert run_to_first_draft(tab, 4, token_range(31, 500))[-2:] == [16, 15]


def test_a_model_that_fails_costs_its_session_and_leaves_no_empty_slots_behind(process: Process) -> None:
    tab = connected_tab(process)
    tab.do("break", "forward")
    tab.send(2, attach(contract(token_range(20))))
    tab.do("wait", 100)
    assert tab.take_messages()[-1][1].code == ErrorCode.COMPUTE_FAILED
    tab.do("break", None)
    assert run_to_first_draft(tab, 4, token_range(20)) == [16, 4]


# ---------------------------------------------------------------- drafts and send timing


def drafted_stream(process: Process, session_contract: Contract, count: int) -> list[int]:
    """Return the stream that results from always accepting the top draft."""
    tab, stream = connected_tab(process), []
    tab.send(2, attach(session_contract))
    while len(stream) < count:
        tab.do("wait", 3000)
        stream += tab.take_messages()[-1][1].tokens
        tab.send(2, Advance(position=len(session_contract.prompt) + len(stream), ref=len(stream), tokens=()))
    return stream


def reference_stream(session_contract: Contract, parameters: Parameters, count: int) -> list[int]:
    """Return the stream with the draft model as the target."""
    text, sampler = session_contract.prompt, models.sampler(session_contract.sampling, parameters.min_p or 0)
    adjuster = Adjuster(parameters, len(text), DRAFT.vocabulary)
    for _ in range(count):
        adjuster.begin(text)
        text += (sampler.choose(adjuster.row(DRAFT.row(context_of(text))), len(text)).token,)
    return list(text[len(session_contract.prompt) :])


@pytest.mark.parametrize(
    "parameters",
    [
        Parameters(bias_tokens=tuple(range(0, 4096, 4)), bias_values=(110 << 16,) * 1024),
        Parameters(repetition=4 << 16, window=1500),
        Parameters(presence=4 << 16, min_p=60_000),
    ],
    ids=["bias", "repetition", "min-p"],
)
def test_drafts_follow_contract_parameters(process: Process, parameters: Parameters) -> None:
    session_contract = contract(
        tuple(range(0, 3600, 2)), temperature=2.0, seed=5, parameters=encode_parameters(parameters)
    )
    expected = reference_stream(session_contract, parameters, 12)
    assert (
        drafted_stream(process, session_contract, 12)
        == expected
        != reference_stream(session_contract, Parameters(), 12)
    )


class ReferenceDrafter:
    """The reference drafter with a tab's limits: one node per forward pass, and messages only between passes."""

    def __init__(self, step: float) -> None:
        self.drafter = Drafter(DrafterConfig(models.offer(DRAFT, Role.DRAFTER, 2048), expansions=1))
        self.now, self.step, self.alarm = 0.0, step / 1000, inf
        self.sent: list[Any] = []
        self.take(LinkUp(0, _testing.hello("leader", [Role.LEADER]), frozenset(FEATURES), True))

    def take(self, event: Any) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Drafter, "_start", lambda *_: None)
            for effect in self.drafter.handle(event, self.now):
                if isinstance(effect, Send):
                    self.sent.append((effect.channel, effect.message))
                elif isinstance(effect, SetTimer):
                    self.alarm = effect.at

    def wait(self, ms: float) -> None:
        end = self.now + ms / 1000
        while self.now < end:
            jobs = [effect for effect in self.drafter.handle(TimerFired(None), self.now) if isinstance(effect, Compute)]
            until = self.now + self.step if jobs else end
            while self.alarm < until:
                self.now, self.alarm = max(self.now, self.alarm), inf
                self.take(TimerFired((0, 2)))
            self.now = until
            for job in jobs:
                self.take(Computed(job.job, models.draft(DRAFT, job.work, self.step)))


@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.campaign) for seed in range(5, 200))]
)
def test_drafts_match_the_reference_each_round(process: Process, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulator and the benchmark model a tab by the reference's drafter."""
    # Where a score ends in .5, the last bit of a logarithm decides in the reference. The tab rounds up.
    monkeypatch.setattr(acceptance, "round", lambda score: int(score + 0.5 + 1e-9), raising=False)
    rng = random.Random(seed)
    step, usual = rng.uniform(5, 40), rng.uniform(30, 300)
    tab, reference = connected_tab(process, step=step), ReferenceDrafter(step)
    session_contract = contract(
        token_range(5), 200, temperature=rng.choice((0, 0.7, 1.5)), top_p=rng.choice((1, 0.9)), seed=seed
    )
    sampler, text, trees = models.sampler(session_contract.sampling), session_contract.prompt, 0
    message: Any = attach(session_contract, rng.choice((6, 24, 64)), rng.choice((2, 4, 12)), 1 if seed % 4 == 3 else 4)
    for _ in range(60):
        gap = rng.random()  # in a round of whole steps, a step could end just when sending is due
        tab.do("freeze", gap)
        reference.now += gap / 1000
        tab.send(2, message)
        reference.take(Received(0, 2, message))
        took = usual * rng.uniform(0.7, 1.3)
        tab.do("wait", took)
        reference.wait(took)
        assert tab.take_messages() == reference.sent
        trees += sum(isinstance(sent, Propose) and sent.parents is not None for _, sent in reference.sent)
        reference.sent.clear()
        count = rng.randint(1, 3)
        for _ in range(count):
            logits, ids = DRAFT.target.candidates(context_of(text))
            text += (sampler.choose(logits, len(text), ids).token,)
        message = Advance(position=len(text), ref=0, tokens=text[-count:])
        if rng.random() < 0.1:
            message = replace(message, credit=rng.choice((1, 3, 24)), window=rng.choice((1, 8)))
    assert bool(trees) == (seed % 4 != 3)

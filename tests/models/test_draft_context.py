"""A draft model that shares cores with a target computes a window of the context, and looks up the rest."""

import random

import numpy as np
import pytest
import trio

from dsdpmodels.base import Candidates
from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_draft
from dsdpmodels.own.draft import ROWS
from dsdpmodels.tm1 import tm1_draft
from dsdproto.effects import Compute, Computed, TimerFired
from dsdproto.node import NodeMachine
from dsdproto.policy._draft_context import (
    MAX_CONTEXT,
    MAX_IDLE_CONTEXT,
    MAX_PREFILL,
    MIN_CONTEXT,
    NEW_CONTEXT,
    SINK_TOKENS,
    positions_to_skip,
)
from dsdproto.prefix import common_prefix_length as common
from dsdproto.registry import DEFAULT_RETENTION_S, Role
from dsdproto.roles._draft_cache import CATCH_UP_TOKENS
from dsdproto.roles.drafter import CATCH_UP, IDLE_DELAY_S
from dsdproto.roles.work import DraftWork, ExpandItem
from dsdproto.sampling import SamplingParameters
from reference_nodes.client import make_contract, open_session
from reference_nodes.node import NodeConfig, open_node
from reference_nodes.runtime.executors import DraftExecutor
from reference_nodes.runtime.offers import load_drafter
from tests.lab.home_network import PASS_S, HomeNetwork, Machine, Request
from tests.models.cached_models import MODELS, model, tokens
from tests.support.drafter_driver import DrafterDriver
from tests.support.live_nodes import in_trio, vocabulary
from tests.support.simulated_cluster import TARGET, contract, hello

DOCUMENT = tokens(1200, 1)
SLACK = 16 + ROWS
"""A recurrent model resumes up to 16 positions early, and the built-in engine computes a few rows ahead."""


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))


def driver_for(folder, engine="own", name="dense", **config):
    """Return a harness for a drafter on a busy node. Its ``turn`` drafts for a prompt and returns the rows computed."""
    path, compute = model(folder, engine, name)
    driver = DrafterDriver(load_draft(locate(path), compute=compute), **config)
    driver.load_models(Role.DRAFTER, Role.VERIFIER)
    driver.drafter.idle_seconds = lambda now: 0.0
    return driver


def idle(driver, jobs=1000):
    """Let the node be idle for at most this many catch-up jobs, and return the rows that they computed."""
    before = driver.backend.counters.rows
    seconds = iter([IDLE_DELAY_S] * jobs)
    driver.drafter.idle_seconds = lambda now: next(seconds, 0.0)
    if driver.timers.pop(CATCH_UP, None) is not None:
        driver.handle(TimerFired(CATCH_UP))
    driver.drafter.idle_seconds = lambda now: 0.0
    return driver.backend.counters.rows - before


@pytest.mark.parametrize("seed", range(5))
def test_prefill_and_context_stay_bounded_through_any_edits(seed):
    rng = random.Random(seed)
    text, context, skipped = (), (), range(0)
    for step in range(300):
        cached = rng.randint(0, len(text)) if rng.random() < 0.2 else len(text)
        added = rng.choice((1, 30, 300, MAX_PREFILL, MAX_PREFILL + 1, 2000))
        text = text[:cached] + tuple(range(2000 * step, 2000 * step + added))
        skipped = positions_to_skip(len(text), cached, skipped)
        previous = context
        context = text[: skipped.start] + text[skipped.stop :]
        assert len(context) - common(previous, context) <= MAX_PREFILL
        assert len(context) <= MAX_CONTEXT
        assert context[:SINK_TOKENS] == text[:SINK_TOKENS]
        assert context[SINK_TOKENS - MIN_CONTEXT :] == text[SINK_TOKENS - MIN_CONTEXT :]


@pytest.mark.parametrize(("engine", "name"), MODELS)
def test_the_window_moves_between_turns(tmp_path, engine, name):
    driver = driver_for(tmp_path, engine, name)
    chat = DOCUMENT + tokens(1000, 2)
    assert driver.turn(DOCUMENT) <= NEW_CONTEXT + SLACK
    moved_after = []
    for added in range(100, 1000, 100):
        assert driver.turn(chat[: len(DOCUMENT) + added]) <= 100 + SLACK
        if idle(driver):
            moved_after.append(added)
    (added,) = moved_after
    assert 0 < NEW_CONTEXT + added - MAX_IDLE_CONTEXT <= 100


def test_a_long_response_never_refills_a_whole_window():
    skipped = range(0)
    sizes = []
    for length in range(100, 3 * MAX_CONTEXT - 200, 3):
        previous = skipped
        skipped = positions_to_skip(length, length - 3, skipped)
        if skipped != previous:
            sizes.append(length - len(skipped))
    assert sizes == [MIN_CONTEXT] * 2


@pytest.mark.parametrize("length", [300, len(DOCUMENT)])
@pytest.mark.parametrize(("engine", "name"), MODELS)
def test_a_paused_drafter_catches_up_when_idle(tmp_path, engine, name, length):
    driver = driver_for(tmp_path, engine, name)
    assert driver.turn(DOCUMENT[:length], credit=0) == 0
    assert idle(driver) >= NEW_CONTEXT
    assert CATCH_UP not in driver.timers
    assert driver.turn(DOCUMENT[:length] + tokens(20, 2)) <= 20 + SLACK


@pytest.mark.parametrize("jobs", [0, 1, 5])
@pytest.mark.parametrize(("engine", "name"), MODELS)
def test_an_interrupted_catch_up_stops_after_its_chunk(tmp_path, engine, name, jobs):
    driver = driver_for(tmp_path, engine, name)
    driver.turn(DOCUMENT, credit=0)
    done = jobs * CATCH_UP_TOKENS
    assert done <= idle(driver, jobs) <= done + jobs * ROWS
    assert driver.turn(DOCUMENT + tokens(20, 2)) <= NEW_CONTEXT - done + 20 + SLACK


@pytest.mark.parametrize("reason", ["no domain", "expired", "session", "other process", "no target"])
def test_catch_up_needs_a_retained_prefix_and_an_idle_local_target(tmp_path, reason):
    driver = driver_for(tmp_path, shared_cores=reason == "other process")
    if reason == "no target":
        driver.load_models(Role.DRAFTER)
    driver.turn(DOCUMENT, domain=None if reason == "no domain" else b"d" * 32, credit=0)
    if reason == "expired":
        driver.now += DEFAULT_RETENTION_S
    if reason == "session":
        driver.turn(tokens(10, 2), detach=False)
    assert idle(driver) == 0


def test_a_node_is_idle_from_the_end_of_its_last_target_job():
    machine = NodeMachine(hello("node", [], []))
    for role in (Role.VERIFIER, Role.STAGE, Role.DRAFTER):
        machine.perform(role, [Compute(1, None)], 0.0)
    machine.handle(Computed((Role.VERIFIER, 1)), 1.0)
    assert machine.idle_seconds(2.0) == 0.0
    machine.handle(Computed((Role.STAGE, 1)), 3.0)
    machine.handle(Computed((Role.DRAFTER, 1)), 4.0)
    assert machine.idle_seconds(5.0) == 2.0


@pytest.mark.parametrize("detach", [True, False], ids=["cached", "running"])
def test_a_fork_inherits_the_window(tmp_path, detach):
    driver = driver_for(tmp_path)
    driver.turn(DOCUMENT + tokens(40, 2), detach=detach)
    assert driver.turn(DOCUMENT + tokens(50, 3)) <= 50 + SLACK


@pytest.mark.parametrize(("shared_cores", "rows"), [(False, len(DOCUMENT)), (True, NEW_CONTEXT)])
def test_without_a_target_on_its_node_only_shared_cores_limit_the_context(tmp_path, shared_cores, rows):
    driver = driver_for(tmp_path, shared_cores=shared_cores)
    driver.load_models(Role.DRAFTER)
    assert rows <= driver.turn(DOCUMENT) <= rows + SLACK


def test_a_quotation_of_skipped_text_is_continued_after_the_window_moves(tmp_path):
    executor = driver_for(tmp_path).executor
    for end, skipped in ((300, range(32, 500)), (800, range(32, 1000))):
        quote = DOCUMENT[end - 16 : end]
        prefix = DOCUMENT + quote[:-1]
        item = ExpandItem("s", prefix, quote[-1:], (0,), (0, 1), contract().sampling, 1, skipped=skipped)
        (children,) = executor.run(DraftWork((item,), ())).children
        assert tuple(best.token for (best,) in children) == DOCUMENT[end - 1 : end + 1]
    executor.run(DraftWork((), (), ended=("s",)))
    assert not executor._lookups


def first_choices(executor, skipped):
    prefix = (0,) * 600 + tuple(range(1, 40))
    samplings = [contract(temperature=2.0, seed=seed).sampling for seed in range(20)]
    items = [ExpandItem(key, prefix, (), (), (0,), each, 3, skipped=skipped) for key, each in enumerate(samplings)]
    return executor.run(DraftWork(tuple(items), ())).children


def test_sampling_noise_uses_the_true_position(monkeypatch):
    backend = tm1_draft(TARGET)
    executor = DraftExecutor(backend, skips_context=True)
    flat = Candidates(None, np.zeros(backend.vocab_size, np.float32))
    monkeypatch.setattr(backend, "expand", lambda requests: [[flat] for _ in requests])
    assert first_choices(executor, range(32, 400)) == first_choices(executor, range(0))


def test_a_drafter_without_weights_keeps_the_whole_context():
    executor = load_drafter(f"tm-1:{TARGET}").executor
    assert first_choices(executor, range(32, 638)) == first_choices(executor, range(0))


@in_trio
async def test_a_node_uses_the_window_and_its_seeded_text_is_unchanged(tmp_path):
    path, compute = model(tmp_path, "own", "dense")
    roles = (Role.CLIENT, Role.LEADER, Role.VERIFIER, Role.DRAFTER)
    sampling = SamplingParameters.from_floats(0.8)
    session_contract = make_contract(vocabulary(path), DOCUMENT, max_tokens=8, sampling=sampling, seed=1)
    texts = []
    async with open_node(NodeConfig(roles, target=path, draft=path, plain_loopback=True, compute=compute)) as node:
        for drafters in (1, 0):
            async with open_session(node, session_contract, max_drafters=drafters) as session:
                await session.finish()
            texts.append(session.tokens)
        while node.host.machine.roles[Role.DRAFTER].job is not None:
            await trio.lowlevel.checkpoint()
        assert NEW_CONTEXT <= node.loaded[Role.DRAFTER].backend.counters.rows < len(DOCUMENT)
    assert len(texts[0]) == 8
    assert texts[0] == texts[1]


@in_trio
async def test_an_idle_node_moves_the_window_of_a_chat(tmp_path, monkeypatch):
    monkeypatch.setattr("dsdproto.roles.drafter.IDLE_DELAY_S", 0.001)
    monkeypatch.setattr("dsdproto.policy._draft_context.MAX_IDLE_CONTEXT", NEW_CONTEXT)
    path, compute = model(tmp_path, "own", "dense")
    roles = (Role.CLIENT, Role.LEADER, Role.VERIFIER, Role.DRAFTER)
    async with open_node(NodeConfig(roles, target=path, draft=path, plain_loopback=True, compute=compute)) as node:
        async with open_session(node, make_contract(vocabulary(path), DOCUMENT, max_tokens=40)) as session:
            await session.finish()
        drafter = node.host.machine.roles[Role.DRAFTER]
        while drafter.sessions or drafter.job is not None or drafter.cache.next_behind() is not None:
            await trio.lowlevel.checkpoint()
        assert node.loaded[Role.DRAFTER].backend.counters.rows >= 2 * NEW_CONTEXT - SINK_TOKENS


def test_drafts_shorten_the_first_response_to_a_long_prompt():
    seconds = []
    for drafts in (False, True):
        network = HomeNetwork([Machine(drafts=drafts)])
        network.ask(Request())
        seconds.append(network.ask(Request(prompt=4000, tokens=128)))
    decoding_s = 128 * PASS_S
    assert seconds[0] - seconds[1] > 0.25 * decoding_s

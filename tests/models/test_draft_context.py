"""A draft model that shares cores with a target computes a window of the context, and looks up the rest."""

import random

import numpy as np
import pytest
import trio

from dsdplab.simulator._home_network import PASS_S, HomeNetwork, Machine, Request
from dsdpmodels.base import Candidates
from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_draft
from dsdpmodels.own.draft import ROWS
from dsdpmodels.tm1 import tm1_draft
from dsdproto.policy._draft_context import MAX_CONTEXT, MAX_PREFILL, MIN_CONTEXT, SINK_TOKENS, positions_to_skip
from dsdproto.registry import Role
from dsdproto.roles.verifier.cache import common
from dsdproto.roles.work import DraftWork, ExpandItem
from dsdproto.sampling import SamplingParameters
from reference_nodes.client import make_contract, open_session
from reference_nodes.node import NodeConfig, open_node
from reference_nodes.runtime.executors import DraftExecutor
from reference_nodes.runtime.offers import load_drafter
from tests.cluster import TARGET, contract
from tests.live import in_trio, vocabulary
from tests.models.test_prefix_cache import MODELS, model, tokens
from tests.support.drafter_driver import DrafterDriver

DOCUMENT = tokens(1200, 1)
SLACK = 16 + ROWS
"""A recurrent model resumes up to 16 positions early, and the built-in engine computes a few rows ahead."""


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))


def driver_for(folder, engine="own", name="dense", **config):
    path, compute = model(folder, engine, name)
    driver = DrafterDriver(load_draft(locate(path), compute=compute), **config)
    driver.load_models(Role.DRAFTER, Role.VERIFIER)
    return driver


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
def test_a_chat_reuses_its_window_until_it_is_full(tmp_path, engine, name):
    driver = driver_for(tmp_path, engine, name)
    chat = DOCUMENT + tokens(1000, 2)
    rows = [driver.turn(chat[:length]) for length in range(1200, 2200, 100)]
    assert [turn for turn, count in enumerate(rows) if count > 100 + SLACK] == [0, 8]
    assert max(rows) <= MIN_CONTEXT + SLACK


@pytest.mark.parametrize("detach", [True, False], ids=["cached", "running"])
def test_a_fork_inherits_the_window(tmp_path, detach):
    driver = driver_for(tmp_path)
    driver.turn(DOCUMENT + tokens(40, 2), detach=detach)
    assert driver.turn(DOCUMENT + tokens(50, 3)) <= 50 + SLACK


@pytest.mark.parametrize(("shared_cores", "rows"), [(False, len(DOCUMENT)), (True, MIN_CONTEXT)])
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
    terms = make_contract(vocabulary(path), DOCUMENT, max_tokens=8, sampling=sampling, seed=1)
    texts = []
    async with open_node(NodeConfig(roles, target=path, draft=path, plain_loopback=True, compute=compute)) as node:
        for drafters in (1, 0):
            async with open_session(node, terms, max_drafters=drafters) as session:
                await session.finish()
            texts.append(session.tokens)
        while node.host.machine.roles[Role.DRAFTER].job is not None:
            await trio.lowlevel.checkpoint()
        assert MIN_CONTEXT <= node.loaded[Role.DRAFTER].backend.counters.rows < len(DOCUMENT)
    assert len(texts[0]) == 8
    assert texts[0] == texts[1]


def test_drafts_shorten_the_first_response_to_a_long_prompt():
    seconds = []
    for drafts in (False, True):
        network = HomeNetwork([Machine(drafts=drafts)])
        network.ask(Request())
        seconds.append(network.ask(Request(prompt=4000, tokens=128)))
    decoding_s = 128 * PASS_S
    assert seconds[0] - seconds[1] > 0.25 * decoding_s

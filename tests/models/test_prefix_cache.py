"""Chats that take turns under one system prompt stay cached, in every engine, for targets and for drafters."""

from dataclasses import replace

import pytest
import trio

from dsdpmodels import memory
from dsdpmodels.base import ExpandRequest, TreeRequest
from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import Text
from dsdpmodels.llamacpp import loading
from dsdpmodels.loading import load_draft, load_target
from dsdpmodels.translate import LocalTranslatingDraft
from dsdproto.effects import TimerFired
from dsdproto.registry import Role
from dsdproto.roles.drafter import CACHE_EXPIRY
from reference_nodes.client import make_contract, open_session
from reference_nodes.node import NodeConfig, open_node
from tests.models.cached_models import MODELS, NUM_CHATS, PROMPT_TOKENS, SYSTEM_TOKENS, model, tokens
from tests.support.drafter_driver import DrafterDriver
from tests.support.live_nodes import in_trio, vocabulary


@pytest.fixture(autouse=True)
def one_state_per_chat(tmp_path, monkeypatch):
    """Give hybrid models the least memory that holds all chats, whatever this machine has."""
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    plan, sizes = loading.plan, memory.cache_and_sessions
    monkeypatch.setattr(
        loading, "plan", lambda *args: replace(sizing := plan(*args), sessions=sizing.sessions and NUM_CHATS)
    )
    monkeypatch.setattr(memory, "cache_and_sessions", lambda *args: (sizes(*args)[0], NUM_CHATS))


def first_prompts(system=SYSTEM_TOKENS):
    return [tokens(system, 0) + tokens(PROMPT_TOKENS - system, 1 + chat) for chat in range(NUM_CHATS)]


async def take_turns(path, compute, chats):
    config = NodeConfig((Role.CLIENT, Role.LEADER, Role.VERIFIER), target=path, plain_loopback=True, compute=compute)
    async with open_node(config) as node:
        counters, vocab = node.host.executors[Role.VERIFIER].backend.counters, vocabulary(path)

        async def ask(prompt, **more):
            contract = replace(make_contract(vocab, prompt, max_tokens=20), stop_tokens=())
            async with open_session(node, contract, max_drafters=0, **more) as session:
                result = await session.finish()
            return tuple(session.tokens), result.stats.cached or 0

        answers = [(await ask(chat))[0] for chat in chats]
        for turn in range(3):
            for at, chat in enumerate(chats):
                # Templates that drop reasoning rewrite the end of the prompt.
                history = chat + answers[at] if turn == 0 else chat[:-4]
                chats[at], before = history + tokens(30, 10 + turn), counters.rows
                answers[at], cached = await ask(chats[at])
                assert cached >= len(history) - 16 and counters.rows - before <= 16 + 30 + 2 * 20, (turn, at)
        assert counters.evictions == 0, "the verifier asked for more than the model's memory"
        for chat, answer in zip(chats, answers):
            assert await ask(chat, domain=bytes(32)) == (answer, 0)


@pytest.mark.parametrize(("engine", "name"), MODELS)
def test_four_chats_stay_cached_in_a_target(tmp_path, engine, name):
    # On a busy machine, the larger models compute for longer than `in_trio` allows.
    trio.run(take_turns, *model(tmp_path, engine, name), first_prompts())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dense", "hybrid"])
@in_trio
async def test_a_shared_system_prompt_is_stored_once(tmp_path, name):
    await take_turns(*model(tmp_path, "own", name, capacity=4096), first_prompts(system=1800))


@pytest.mark.parametrize(("engine", "name"), MODELS)
def test_four_chats_stay_cached_in_a_drafter(tmp_path, engine, name):
    path, compute = model(tmp_path, engine, name)
    driver, chats = DrafterDriver(load_draft(locate(path), compute=compute)), first_prompts()
    assert [driver.turn(chat) for chat in chats][-1] <= PROMPT_TOKENS - SYSTEM_TOKENS + 64
    for turn in range(3):
        chats = [chat[: -4 if turn else None] + tokens(30, 10 + turn) for chat in chats]
        assert max(map(driver.turn, chats)) <= 16 + 30, turn
    warm = driver.proposed
    assert driver.backend.counters.evictions == 0
    assert driver.turn(chats[-1], domain=None) >= len(chats[-1]) and driver.proposed == warm


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["own", "llama.cpp"])
def test_a_busy_chat_does_not_evict_the_recurrent_state_of_an_idle_one(tmp_path, engine):
    path, compute = model(tmp_path, engine, "hybrid")
    driver = DrafterDriver(load_draft(locate(path), compute=compute))
    idle, busy = (tokens(100, 0) + tokens(200, seed) for seed in (1, 2))
    driver.turn(idle)
    for turn in range(20):
        driver.turn(busy := busy[:-4] + tokens(40, 10 + turn))
    assert driver.turn(idle[:-4] + tokens(30, 3)) <= 16 + 30


@pytest.mark.parametrize("detach", [True, False], ids=["cached", "running"])
def test_a_drafter_shares_only_within_one_leader_and_domain(tmp_path, detach):
    path, compute = model(tmp_path, "own", "dense")
    driver, prompt = DrafterDriver(load_draft(locate(path), compute=compute)), tokens(100, 1)
    for who in ({}, {"link": 2}, {"domain": b"e" * 32}, {"domain": None}, {"domain": None}):
        assert driver.turn(prompt, detach=detach, **who) >= 100
    assert driver.turn(prompt) <= 3
    assert len({left.leader for left in driver.drafter.cache.memory.cache.kept}) == 1 + detach


@in_trio
async def test_a_leader_gives_its_drafter_one_cache_per_domain(tmp_path):
    path, compute = model(tmp_path, "own", "dense")
    roles = (Role.CLIENT, Role.LEADER, Role.VERIFIER, Role.DRAFTER)
    async with open_node(NodeConfig(roles, target=path, draft=path, plain_loopback=True, compute=compute)) as node:
        reused, contract = [], make_contract(vocabulary(path), tokens(100, 1), max_tokens=4)
        for domain in (None, bytes(32), b"e" * 32, None):
            async with open_session(node, contract, domain=domain) as session:
                await session.finish()
            reused.append(node.host.machine.roles[Role.DRAFTER].cache.memory.reused)
    assert reused == [0, 0, 0, 99]


def test_a_drafter_of_another_vocabulary_reuses_prefixes(tmp_path):
    path, compute = model(tmp_path, "own", "dense")
    inner, text = load_draft(locate(path), compute=compute), Text(locate(path).directory)
    drafter, prompt = LocalTranslatingDraft(inner, text, text, inner.vocab_size), text.encode("the hello " * 100)
    drafter.expand([ExpandRequest("first", prompt)])
    cold = inner.counters.rows
    drafter.rename("first", "unused")
    drafter.share("fork", "unused", len(prompt) - 9)
    drafter.release("unused")
    drafter.expand([ExpandRequest("fork", prompt[:-9])])
    assert inner.counters.rows - cold < 30 < cold - 100 and [*inner._engine._sessions] == ["fork"]


def test_a_cleared_drafter_keeps_no_text(tmp_path):
    path, compute = model(tmp_path, "own", "dense")
    driver, prompt = DrafterDriver(load_draft(locate(path), compute=compute)), tokens(100, 1)
    driver.turn(prompt)
    driver.drafter.remembered.keep((b"leader", b"domain"), prompt, driver.drafter.acceptance, 0)
    driver.perform(driver.drafter.clear_cache(0))
    assert not driver.backend._engine._sessions and not driver.drafter.remembered.shelves
    assert driver.turn(prompt) >= 100


def test_an_idle_drafter_releases_each_prefix_after_ten_minutes(tmp_path):
    path, compute = model(tmp_path, "own", "dense")
    driver = DrafterDriver(load_draft(locate(path), compute=compute))
    for driver.now in (0, 50):
        driver.turn(tokens(100, driver.now))
    assert not driver.executor._samplers
    for driver.now, held in ((600, 1), (650, 0)):
        assert driver.timers[CACHE_EXPIRY] == driver.now
        driver.handle(TimerFired(CACHE_EXPIRY))
        assert len(driver.backend._engine._sessions) == held


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "context"), [("qwen3-8b", 800), ("hybrid", 800), ("gemma-4-31b", 800), ("gemma-4-31b", 2048)]
)
def test_a_fork_in_llama_cpp_is_exact_and_no_larger_than_it_needs(tmp_path, name, context):
    path, compute = model(tmp_path, "llama.cpp", name, context=context)
    target, text = load_target(locate(path), compute=compute), tokens(700, 1)

    def logits(key, prefix):
        return target.score([TreeRequest(key, prefix)])[0].row(0).tobytes()

    target.prefill("source", text, len(text))
    free = target.free_slots
    target.share("fork", "source", 300)
    assert free - target.free_slots == 512 and target.cached("fork", text) >= 300 - 64
    for key, prefix in (("fork", text[:300] + tokens(9, 2)), ("fork", text[:200]), ("source", text + tokens(9, 2))):
        target.release("cold")
        assert logits(key, prefix) == logits("cold", prefix)

"""All sessions in one llama.cpp context: shared passes, isolation, swapping, blocks for the disk, and images."""

from dataclasses import replace

import numpy as np
import pytest

from dsdpmodels.base import BackendError, BadRequest, CacheFull, ExpandRequest, StateDiffers, TreeRequest, state_form
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import locate
from dsdpmodels.llamacpp._checkpoints import DIVERGENCE_MARGIN
from dsdpmodels.llamacpp.model import Context
from dsdpmodels.loading import load_target
from tests.models.popular_gguf import LAYOUTS, popular_gguf
from tests.models.shared_context import (
    FAST,
    TOLERANCE,
    RandomSessions,
    error,
    export,
    image,
    last_logits,
    open_shared,
    tokens,
)
from tests.support.cache_tiers import Machine, Network
from tests.support.mock_gpu import GIB, MockGpu, install

pytest.importorskip("xllamacpp")
DENSE, WINDOWED, RECURRENT = KINDS = "llama-3.1-8b", "gemma-4-31b", "qwen3.8-27b"


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """Write a tiny model in which rounding cannot flip a choice of experts or of sparse attention's keys."""
    folder = tmp_path_factory.mktemp("shared")

    def write(name):
        layout = LAYOUTS[name]
        changes = {"expert_used_count": layout.keys.get("expert_count"), "attention.indexer.head_count": 32}
        keys = {key: changes.get(key, value) for key, value in layout.keys.items()}
        layers = [layer.replace("indexer.q_proj.:128x", "indexer.q_proj.:2048x") for layer in layout.layers]
        return popular_gguf(folder, name, "F32", replace(layout, keys=keys, layers=layers))

    return write


@pytest.mark.usual(*KINDS, "lfm2-window")
@pytest.mark.parametrize("name", LAYOUTS)
def test_random_sessions_match_a_fresh_context(model, name):
    target = open_shared(model(name), swap_positions=320)
    sessions = RandomSessions(target, seed=1)
    errors = sessions.run(30)
    assert len(errors) > 200 and errors.max() < TOLERANCE
    assert sessions.events["swapped"] and target.counters.evictions
    assert bool(sessions.events["restore"]) == (name != "qwen3.8-flash-next") == bool(state_form(target))


@pytest.mark.slow
@pytest.mark.parametrize("name", [*KINDS, "lfm2-window"])
@pytest.mark.parametrize(
    "options",
    [{"draft": True}, {"snapshots": 0}, {"snapshots": 7, "sessions": 6, "cells": 2048}, {"swap_positions": 0}],
)
def test_random_sessions_with_other_sizes(model, name, options):
    assert RandomSessions(open_shared(model(name), **options), seed=2).run(40).max() < TOLERANCE


@pytest.mark.parametrize("name", KINDS)
def test_four_sessions_take_one_pass_for_each_round(model, name, monkeypatch):
    (gpu,) = install(monkeypatch, MockGpu(GIB))
    target = open_shared(model(name), 1024, compute=Compute(threads=1))
    texts = {key: tokens(40, key) for key in range(4)}
    for key, text in texts.items():
        target.prefill(key, text[:-1], 64)
    passes, rows, allocations = gpu.passes, target.counters.rows, gpu.allocations
    for number in range(12):
        requests = [TreeRequest(key, text, range(key), range(key)) for key, text in texts.items()]
        for key, found in enumerate(target.score(requests)):
            accepted = number % (key + 1)
            found.row(accepted)
            texts[key] += (*range(accepted), 9)
    assert (gpu.passes - passes, target.counters.rows - rows) == (12, 12 * (1 + 2 + 3 + 4))
    assert gpu.allocations == allocations


def test_new_chats_reuse_the_system_prompt_of_a_long_document(model):
    target, document = open_shared(model(DENSE), 1024), tokens(600)
    target.prefill("document", document, 600)
    target.mark_idle("document")
    # The first chat swaps the document out, so that the others need a copy of it.
    for key, (length, reused) in enumerate([(4, 4), (8, 8), (4, 0)]):
        text = document[:length] + tokens(5, 2)
        target.share(key, "document", length)
        assert target.cached(key, text) == reused
        assert error(last_logits(target, key, text), last_logits(target, ("fresh", key), text)) < TOLERANCE


@pytest.mark.parametrize("name", KINDS)
def test_a_drafter_takes_one_pass_for_all_sessions(model, name):
    draft = open_shared(model(name), draft=True)
    draft.expand([ExpandRequest(key, tokens(10, key)) for key in range(4)])
    before = draft.counters.forwards
    draft.expand([ExpandRequest(key, tokens(10, key), [5], [0], [1]) for key in range(4)])
    assert draft.counters.forwards == before + 1


@pytest.mark.parametrize("name", [WINDOWED, RECURRENT, "lfm2-window"])
def test_other_sessions_do_not_disturb_a_rollback(model, name):
    """Their passes overwrite the cells behind its window, and move its recurrent state."""
    target, text = open_shared(model(name), 1024), tokens(60)
    for key in "abc":
        target.prefill(key, text, 60)
    target.score([TreeRequest("b", (*text, 4), [5, 6, 7], range(3))])[0].row(1)
    target.score([TreeRequest(key, (*text, 8), [1, 2, 3], range(3)) for key in "ac"])
    for budget in (400, 400):
        target.prefill("a", tokens(800, 2), budget)
    rows = target.counters.rows
    found = last_logits(target, "b", (*text, 4, 5, 9))
    assert target.counters.rows == rows + 1
    assert error(found, last_logits(target, "fresh", (*text, 4, 5, 9))) < TOLERANCE
    earlier = text[:50]
    assert error(last_logits(target, "c", earlier), last_logits(target, "new", earlier)) < TOLERANCE


@pytest.mark.parametrize("name", KINDS)
def test_an_idle_session_is_swapped_out_and_continues(model, name):
    target, chat = open_shared(model(name)), tokens(150)
    last_logits(target, "first turn", chat)
    target.mark_idle("first turn")
    last_logits(target, "title", tokens(10, 2))
    assert target.free_slots == 512 - 10
    target.rename("first turn", "second turn")
    chat, rows = (*chat[:-4], 1, 2), target.counters.rows
    found = last_logits(target, "second turn", chat)
    assert target.counters.rows - rows <= (2 if name == DENSE else DIVERGENCE_MARGIN)
    assert error(found, last_logits(target, "fresh", chat)) < TOLERANCE


def test_swap_space_is_bounded_and_running_sessions_go_last(model):
    target = open_shared(model(DENSE), sessions=1, swap_positions=100)
    for key in range(5):
        last_logits(target, key, tokens(40, key))
        if key:
            target.mark_idle(key)
    assert [key for key in range(5) if target.cached(key, tokens(40, key))] == [0, 3, 4]
    with pytest.raises(CacheFull):
        target.score([TreeRequest(key, tokens(40, key)) for key in (0, 3)])
    assert target.counters.evictions == 2


@pytest.mark.parametrize("name", [DENSE, RECURRENT])
@pytest.mark.parametrize("step", ["save", "load"])
def test_a_failed_swap_costs_only_a_prefill(model, name, step, monkeypatch):
    def fail(*_):
        raise BackendError("out of memory")

    target, text = open_shared(model(name), sessions=1), tokens(40)
    target.prefill("a", text, 30)
    monkeypatch.setattr(Context, step, fail)
    expected = last_logits(target, "b", text)
    assert target.prefill("a", text, 40) == 40
    assert error(last_logits(target, "a", text), expected) < TOLERANCE


@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("cache_type", ["f16", pytest.param("q8_0", marks=pytest.mark.slow)])
def test_blocks_continue_after_a_restart_with_other_sizes(model, name, cache_type):
    compute, text = replace(FAST, kv_cache_type=cache_type), tokens(160)
    first, second = open_shared(model(name), compute=compute), open_shared(model(name), 768, 2, 0, compute=compute)
    assert (first.layout, first.profile) == (second.layout, second.profile)
    first.keep_checkpoints("s", [128])
    expected = last_logits(first, "s", text)
    first.mark_idle("s")
    last_logits(first, "another", tokens(3))
    blocks, checkpoint = export(first, "s", text[:128])
    with pytest.raises(BadRequest):
        second.adopt("s", text, 64, blocks[1:], checkpoint)
    with pytest.raises(StateDiffers):
        second.adopt("s", text, 0, [blocks[0], bytes(len(blocks[1]))], checkpoint)
    assert second.adopt("s", text, 0, blocks, checkpoint) == 128
    assert error(last_logits(second, "s", text), expected) < (TOLERANCE if cache_type == "f16" else 0.02)
    assert second.counters.rows == 32


@pytest.mark.usual(RECURRENT)
@pytest.mark.parametrize("name", KINDS)
def test_a_verifier_restores_its_own_disk_and_supplies_no_peer(model, name, tmp_path, monkeypatch):
    """The prompt spans more read windows than one read may skip, so it needs a checkpoint after each (DK-6)."""
    monkeypatch.setattr(Machine, "position_s", 0.004)
    network, prompt = Network(), tokens(800)

    def start(home):
        return Machine(network, tmp_path / home, open_shared(model(name), 1024), window=2)

    cold = start("a").ask(prompt)
    restarted = start("a")
    warm = restarted.ask(prompt)
    assert (warm.cached, warm.token) == (768, cold.token)
    assert start("b").ask(prompt[:200], source=restarted).cached is None


@pytest.mark.usual(RECURRENT, WINDOWED)
@pytest.mark.parametrize("name", [*KINDS, "qwen3.6-35b-a3b", "gemma-3-12b", "gemma-4-e4b", "gemma-4-26b-a4b"])
def test_images_give_the_logits_of_the_built_in_engine(model, name):
    builtin = load_target(locate(str(model(name))), 1024, 256, compute=Compute("own", "cpu", 1))
    target = open_shared(model(name))
    start = (*tokens(4), *image(4, 6), 7)
    for prompt in (*start, *image(5, 2, 2), *image(2, 3, 3), 8), (*start, 9), (*start, *image(3, 3, 4)):
        while target.prefill("s", prompt[:-1], 7) < len(prompt) - 1:
            pass
        for request in TreeRequest("s", prompt, [5, 6], [0, 1]), TreeRequest("s", (*prompt, 5, 9)):
            (found,), (expected,) = target.score([request]), builtin.score([request])
            assert max(error(found.row(node), expected.row(node)) for node in range(len(found))) < 0.02


@pytest.mark.parametrize(
    ("name", "prefix"),
    [
        ("qwen3-8b", image(2, 2)),
        (DENSE, image(2, 2, hidden=128)),
        (DENSE, image(2, 2)[:3]),
        (WINDOWED, image(23, 23)),
    ],
    ids=["text model", "other width", "incomplete", "longer than a pass"],
)
def test_an_unusable_image_is_refused(model, name, prefix):
    target = open_shared(model(name), 1024)
    with pytest.raises(BadRequest):
        last_logits(target, "s", (1, *prefix, 2))
    assert np.isfinite(last_logits(target, "s", (1, 2))).all()

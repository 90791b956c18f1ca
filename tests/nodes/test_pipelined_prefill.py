"""Pipeline-parallel prefill: helper machines (stages) compute some layers for a verifier that has the whole model.

The logits are bit-identical to those of a local prefill, even if a helper fails.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from dsdplab.bench._prefill import VERIFIER, PrefillCluster, _TimedExecutor, bench_prefill, prefill_text
from dsdpmodels.compute import ONE_THREAD
from dsdproto import _testing
from dsdproto._scheduler.pipelining import balance_layers
from dsdproto._scheduler.tuning import TAIL_ROWS
from dsdproto.effects import Received
from dsdproto.policy._layer_split import LayerRange
from dsdproto.registry import Role
from dsdproto.roles.work import LayersWork
from dsdproto.wire.messages import Kept, Release
from reference_nodes.control import prefill_assist
from reference_nodes.control.assignment import RoleAssignment
from reference_nodes.control.prefill_assist import choose_assist_layers
from reference_nodes.node import open_node
from reference_nodes.runtime.offers import LoadedTarget, load_verifier
from reference_nodes.runtime.stage_loading import LoadedStage, load_layer_range
from reference_nodes.text.response.generation import generate
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.prefill import layer_rows, wait_for_helpers
from tests.support.tiny_llama import SMALL, write_model

SEED, CHUNK_ROWS = 11, 32
SHAPE = SMALL | {"layers": 3}
PROMPT = tuple(random.Random(SEED).choices(range(4, 512), k=11 * CHUNK_ROWS + 5))


@dataclass
class LoadedModels:
    """A target, its helper stages, and a digest of the reference logits from a prefill without helpers."""

    name: str
    target: LoadedTarget
    stages: list[LoadedStage]
    logits: str = ""

    def machines(self) -> PrefillCluster:
        """Return a simulated 1 Gbit/s cluster. A request to it returns (time to first token, logits digest)."""
        return PrefillCluster(self.target, self.stages, 1.0)


def load_helper_stage(name: str, layers: str) -> LoadedStage:
    stage = load_layer_range(name, layers, lambda text: None, ONE_THREAD)
    assert isinstance(stage, LoadedStage)
    return stage


@pytest.fixture(scope="module", params=[":q4", pytest.param("", marks=pytest.mark.slow)])
def loaded(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoadedModels]:
    folder = tmp_path_factory.mktemp("together")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DSDP_HOME", str(folder / "home"))
        name = f"{write_model(folder / 'model', SHAPE, max_position_embeddings=512)}{request.param}"
        models = LoadedModels(
            name, load_verifier(name, compute=ONE_THREAD), [load_helper_stage(name, each) for each in ("2:3", "1:3")]
        )
        _, models.logits = PrefillCluster(models.target, [], 1.0).ask(PROMPT)
        yield models


@pytest.fixture(autouse=True)
def simulated_times(monkeypatch):
    """Charge 10 ms per token and layer. The tiny model's real times are noisy, and too short to justify offloading."""

    def simulated_duration(self, work):
        self.results.append(self.loaded.executor.run(work))
        prefill, rows = getattr(work, "prefill", None), 1
        if isinstance(work, LayersWork):
            rows = len(work.slots) * len(self.loaded.executor.backend._model.part) * (not work.restore)
        elif prefill is not None:
            rows = (
                layer_rows(prefill.pipeline, SHAPE["layers"]) if prefill.pipeline else prefill.budget * SHAPE["layers"]
            )
        self.spent += 0.01 * rows
        return 0.01 * rows

    monkeypatch.setattr(_TimedExecutor, "took", simulated_duration)


def stage_rows(machines: PrefillCluster) -> list[int]:
    """Return the number of token positions that each stage has computed."""
    return [machines.world.nodes[name].machine.roles[Role.STAGE].counters.rows for name in machines.stages]  # type: ignore[attr-defined]


def is_clean(loaded: LoadedModels, machines: PrefillCluster) -> bool:
    """Return whether all stages are released and the model holds no state for the prompt."""
    end = machines.world.now + 1
    machines.world.run(lambda: machines.world.now > end)
    nodes = [machines.world.nodes[name] for name in machines.stages]
    reserved = [node.alive and node.machine.roles[Role.STAGE].tenant for node in nodes]  # type: ignore[attr-defined]
    return not any(reserved) and loaded.target.backend.cache_usage == 0  # type: ignore[attr-defined]


def test_three_machine_prefill_is_bit_identical(loaded: LoadedModels) -> None:
    cluster, before = loaded.machines(), loaded.target.backend.counters.rows
    assert cluster.ask(PROMPT)[1] == loaded.logits, f"seed {SEED}"
    offloaded_rows = stage_rows(cluster)
    assert min(offloaded_rows) >= cluster.verifier.pipeline.positions > len(PROMPT) - CHUNK_ROWS
    assert loaded.target.backend.counters.rows - before < CHUNK_ROWS, "the prefill was not offloaded"
    assert is_clean(loaded, cluster)
    cluster.ask(PROMPT[:9])
    assert stage_rows(cluster) == offloaded_rows


@pytest.mark.parametrize("which", [0, 1])
@pytest.mark.parametrize("fault", ["killed", "silent"])
def test_lost_stage_costs_only_chunks_in_flight(loaded: LoadedModels, fault: str, which: int) -> None:
    """A stage crashes or stops responding halfway through the prompt. The completed chunks are still used."""
    cluster = loaded.machines()
    node = cluster.world.nodes[cluster.stages[which]]

    def inject_fault() -> None:
        cluster.world.crash(node.name) if fault == "killed" else setattr(node, "alive", False)

    assert cluster.ask(PROMPT, inject_fault)[1] == loaded.logits, f"seed {SEED}"
    assert len(PROMPT) // 3 < cluster.verifier.pipeline.positions < len(PROMPT) - 1 and is_clean(loaded, cluster)


@pytest.mark.parametrize("fault", ["other bits", "too short", "too long", "fails"])
def test_output_of_a_broken_stage_is_discarded(
    loaded: LoadedModels, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    executor = loaded.stages[0].executor
    run = executor.run

    def broken(work: Any) -> Any:
        if stage.counters.heads > 1:  # A second reservation: fail instead of retrying forever.
            pytest.fail("the broken stage was asked again")
        done = run(work)
        if not getattr(done, "state", b""):
            return done
        states = {"other bits": bytes(len(done.state)), "too short": done.state[2:], "too long": done.state * 2}
        return replace(done, state=states[fault]) if fault in states else "no memory"

    monkeypatch.setattr(executor, "run", broken)
    cluster = PrefillCluster(loaded.target, loaded.stages[:1], 1.0)
    stage = cluster.world.nodes["stage-0"].machine.roles[Role.STAGE]
    for _ in range(2):
        assert cluster.ask(PROMPT)[1] == loaded.logits, f"seed {SEED}"
    assert cluster.verifier.pipeline.positions == 0 and is_clean(loaded, cluster)
    assert stage.counters.heads == 1


def test_a_stage_with_other_weights_is_not_asked(loaded: LoadedModels) -> None:
    other = replace(loaded.stages[0], offer=replace(loaded.stages[0].offer, digests=bytes(32)))
    cluster = PrefillCluster(loaded.target, [other], 1.0)
    assert cluster.ask(PROMPT)[1] == loaded.logits and stage_rows(cluster) == [0]


def test_a_session_that_ends_midway_leaves_nothing_behind(loaded: LoadedModels) -> None:
    cluster = loaded.machines()

    def release() -> None:
        (key,) = cluster.verifier.sessions
        cluster.world.nodes[VERIFIER].handle(Received(*key, Release()))
        raise InterruptedError

    with pytest.raises(InterruptedError):
        cluster.ask(PROMPT, release)
    assert is_clean(loaded, cluster) and max(stage_rows(cluster)) < len(PROMPT) - 1


def test_kv_state_travels_in_fragments(loaded: LoadedModels, monkeypatch: pytest.MonkeyPatch) -> None:
    """Flow control can put other messages between the fragments."""
    monkeypatch.setattr("dsdproto.roles.stage.FRAGMENT_BYTES", 1000)
    cluster, sent = loaded.machines(), list[int]()
    send = cluster.world.send

    def recording_send(node: Any, number: int, channel: int, message: Any) -> None:
        sent.extend([len(message.state)] if isinstance(message, Kept) else [])
        send(node, number, channel, message)

    monkeypatch.setattr(cluster.world, "send", recording_send)
    assert cluster.ask(PROMPT)[1] == loaded.logits
    assert len(sent) > len(PROMPT) // 2 and max(sent) == 1000


@in_trio
async def test_real_nodes_match_single_node_output(loaded: LoadedModels, tmp_path: Path, monkeypatch) -> None:
    wait_for_helpers(monkeypatch)
    testbed, offer = LiveCluster.create(tmp_path), loaded.target.offer
    contract = _testing.contract(
        PROMPT, 8, (offer.vocabulary_size, offer.vocabulary_digest), temperature=0.8, seed=SEED
    )
    async with open_node(testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER, target=loaded.name)) as node:
        config = testbed.config(Role.STAGE, target=loaded.name, layers="1:3", peers=(str(node.address),))
        async with open_node(config) as stage:
            while not any(Role.STAGE in link.peer.roles for link in node.host.machine.links.values()):
                await trio.lowlevel.checkpoint()
            pipelined = await generate(node, contract, domain=bytes(32), followers=1)
            assert stage.host.machine.roles[Role.STAGE].counters.rows == len(PROMPT) - TAIL_ROWS
        alone = await generate(node, contract, domain=bytes(32))
    assert pipelined.tokens == alone.tokens


# ---------------------------------------------------------------- work assignment


def test_helpers_choose_layers_that_balance_the_load() -> None:
    held: list[tuple[int, int]] = []
    # Each added helper evens out the 24 layers: the busiest machine has 12, then 8.
    for slowest in (12, 8):
        held.append(choose_assist_layers(24, held))
        assert balance_layers(24, [LayerRange(at, *each, 1.0) for at, each in enumerate(held)])[0] == slowest
    assert held == [(12, 24), (8, 16)]


def test_a_slow_machine_gets_few_layers_or_none() -> None:
    """Each range is (machine, first layer, end layer, time per layer relative to the verifier)."""
    assert balance_layers(24, [LayerRange(1, 12, 24, 3.0)]) == (18, [LayerRange(1, 18, 24, 3.0)])
    assert (
        balance_layers(24, [LayerRange(1, 12, 24, 30.0)])[1] == [] == balance_layers(24, [LayerRange(1, 8, 16, 1.0)])[1]
    )


@given(st.lists(st.tuples(st.integers(0, 11), st.integers(1, 12), st.floats(0.1, 20.0)), max_size=5))
def test_split_assigns_each_layer_once_to_a_machine_that_holds_it(drawn: list[tuple[int, int, float]]) -> None:
    held = [LayerRange(at, first, min(first + count, 12), layer_s) for at, (first, count, layer_s) in enumerate(drawn)]
    slowest, split = balance_layers(12, held)
    assert [each.last for each in split] == [each.first for each in split[1:]] + [12] * bool(split)
    assert (
        len({each.machine for each in split}) == len(split) and 1 <= (split[0].first if split else 12) <= slowest <= 12
    )
    for each in split:
        assert held[each.machine].first <= each.first < each.last <= held[each.machine].last
        assert (each.last - each.first) * each.seconds <= slowest + 1e-6


def test_benchmark_covers_single_shared_and_interrupted_prefill(loaded: LoadedModels) -> None:
    report = bench_prefill(loaded.name, len(PROMPT), 3, 1.0, print)
    assert [(run["machines"], run["killed"]) for run in report["runs"]] == [(1, 0), (2, 0), (3, 0), (3, 1)]
    alone, two, three, killed = (run["together"] for run in report["runs"])
    assert report["identical"] and alone == 0 < killed and min(two, three) >= 8 * CHUNK_ROWS
    assert all(0 < run["at_work"] <= run["machines"] for run in report["runs"])
    assert "3, one killed halfway" in prefill_text(report)
    for speedup, noted in ((0.0, False), (3.2, True)):
        runs = [run | {"times_as_soon": speedup} for run in report["runs"]]
        assert ("is too high" in prefill_text(report | {"runs": runs})) == noted


def test_machine_with_spare_memory_reports_the_download(loaded: LoadedModels, monkeypatch: pytest.MonkeyPatch) -> None:
    drafter = RoleAssignment((Role.DRAFTER,), loaded.name, "ngram", "")
    assert not prefill_assist.prefill_hint(drafter, []), "a small model needs no help with prefill"
    monkeypatch.setattr(prefill_assist, "MIN_PARAMETERS", 0)
    assert not prefill_assist.prefill_hint(drafter, []), "no option is needed if the model is local and fits"
    size = prefill_assist.size_of(loaded.name)
    monkeypatch.setattr(
        prefill_assist.memory,
        "free_bytes",
        lambda: prefill_assist.MEMORY_MARGIN * size.parameters * size.bits / 8 - 1,
    )
    assert prefill_assist.prefill_hint(drafter, []).endswith(
        "loads layers 1 to 2 of the model for that, and downloads nothing"
    )
    assert not prefill_assist.prefill_hint(replace(drafter, roles=(Role.VERIFIER,)), [])
    monkeypatch.setattr(prefill_assist.memory, "free_bytes", lambda: 1000)
    assert not prefill_assist.prefill_hint(drafter, [])

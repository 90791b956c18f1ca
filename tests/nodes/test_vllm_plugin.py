"""The vLLM plugin against vLLM stubs: draft routing and timing, and that plugin failures never stop the engine."""

from __future__ import annotations

import json
import random
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import trio

from dsdproto.registry import GrammarKind, Role
from dsdproto.sampling import CoupledSampler, SamplingParameters
from reference_nodes.config import NodeConfig
from reference_nodes.engine import Request
from reference_nodes.engine.drafts import HISTORY, REFUSED
from reference_nodes.engine.shared_drafts import BASE, COUNT, MAX_CHAIN_TOKENS, SERIAL, TOKENS, drafts_in
from reference_nodes.node import open_node
from reference_nodes.vllm.drafting import (
    MAX_LAG_TOKENS,
    MAX_RESTART_DELAY_S,
    RESTART_DELAY_S,
    SHED_INTERVAL_S,
    Drafting,
    _start,
)
from reference_nodes.vllm.options import Options, options_of
from reference_nodes.vllm.requests import engine_of, request_of, seed_of
from reference_nodes.vllm.sampling import BatchSampler
from tests.support.live_nodes import contract, drafter, in_trio, target_only, vocabulary
from tests.support.vllm_stubs import (
    ENGINE,
    MAX_CONTEXT,
    Engine32,
    Engine35,
    Ranks,
    RequestStates,
    config,
    install_stubs,
    new_request,
    params,
    write_tokenizer,
)

NUM_SPECULATIVE_TOKENS = 5
MAX_FORWARD_S = 0.05
"""Maximum seconds per simulated forward pass."""
PEER = {"peers": ["127.0.0.1:7171"]}

# ---------------------------------------------------------------- imports and options


IMPORT_PROBE = """
import importlib.abc, sys
class Wall(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name.partition(".")[0] in {refused}: raise ModuleNotFoundError(name, name=name)
sys.meta_path.insert(0, Wall())
import {module} as module
{then}
print(*sorted({{name.partition(".")[0] for name in sys.modules}} - set(sys.stdlib_module_names)))
"""


def packages_imported_by(module: str, then: str = "", refused: str = "set()") -> set[str]:
    """Import ``module`` and run ``then`` in a subprocess that blocks ``refused``. Return its non-stdlib packages."""
    code = IMPORT_PROBE.format(module=module, then=then, refused=refused)
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    return {name for name in done.stdout.split() if not name.startswith(("_", "sitecustomize"))}


def test_a_process_of_vllm_that_does_not_use_it_loads_nothing() -> None:
    ours = {"reference_nodes", "dsdproto"}
    assert packages_imported_by("reference_nodes.vllm", "module.register()", "{'vllm'}") <= ours
    assert packages_imported_by("reference_nodes.vllm.options") <= ours


def test_node_needs_only_core_dependencies_and_trio() -> None:
    others = "zeroconf ifaddr platformdirs llvmlite tokenizers jinja2 gguf huggingface_hub filelock torch transformers"
    found = packages_imported_by("reference_nodes.engine.process", refused=repr(set(others.split())))
    assert {"trio", "cbor2", "cryptography", "numpy"} <= found and not found & set(others.split())


@pytest.mark.parametrize(
    ("options", "drafts", "message"),
    [
        ({"peer": []}, 5, "has no 'peer'; the method dsdp takes peers, discover"),
        ({}, None, "num_speculative_tokens is None"),
        ({}, 0, "num_speculative_tokens is 0"),
        ({}, 40, "write 1 to 12, such as 6"),
        ({"peers": "a:1"}, 5, "write a list"),
        ({"peers": ["a"]}, 5, "'a' is not an address; write HOST:PORT"),
        ({"peers": ["a:99999"]}, 5, "is not an address"),
        ({"peers": [7]}, 5, "7 is not an address"),
        ({**PEER, "coupled": "yes"}, 5, "coupled is 'yes'; write true or false"),
        ({**PEER, "identity": 3}, 5, "identity is 3; write a string"),
        ({**PEER, "max_drafters": -1}, 5, "max_drafters is -1; write a whole number from 0"),
        ({**PEER, "requests": True}, 5, "requests is True"),
        ({"discover": False}, 5, "name draft nodes in peers"),
    ],
)
def test_invalid_options_get_clear_errors(options: dict[str, Any], drafts: int | None, message: str) -> None:
    with pytest.raises(ValueError) as caught:
        options_of(options, drafts)
    assert message in str(caught.value)


def test_draft_nodes_are_looked_for_where_none_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    assert options_of({}, 5).discovers and not options_of(PEER, 5).discovers
    monkeypatch.setitem(options_of.__globals__, "find_spec", lambda name: None)  # the stubs reload the module
    assert not options_of(PEER, 5).discovers
    with pytest.raises(ValueError, match="pip install zeroconf"):
        options_of({}, 5)


def test_method_registers_the_coupled_sampling_processor(monkeypatch: pytest.MonkeyPatch) -> None:
    from reference_nodes.vllm import register

    with install_stubs(monkeypatch) as methods:
        register()
        module, _, name = methods["dsdp"].rpartition(".")
        method = getattr(__import__(module, fromlist=[name]), name)
        model = SimpleNamespace(logprobs_mode="raw_logprobs", logits_processors=["mine:Own"])
        spec = SimpleNamespace(speculator_options=dict(PEER), num_speculative_tokens=5, target_model_config=model)
        method.apply_options(spec)
        assert model.logits_processors == ["mine:Own"]
        spec.speculator_options["coupled"] = True
        for _ in range(2):
            method.apply_options(spec)
        assert model.logits_processors == ["mine:Own", "reference_nodes.vllm.coupled:CoupledRule"]
        model.logprobs_mode = "processed_logprobs"
        with pytest.raises(ValueError, match="write raw_logprobs"):
            method.apply_options(spec)


# ---------------------------------------------------------------- request parameters sent to drafters


def test_request_is_converted_to_a_contract() -> None:
    settings = params(temperature=0.8, top_k=-1, top_p=0.9, seed=-1, max_tokens=50, all_stop_token_ids={9, 2})
    request = request_of(settings, [1, 2, 3], seed_of(settings, "r", ENGINE), Options(coupled=True), 40)
    assert request == Request([1, 2, 3], 37, [2, 9], 0.8, 0, 0.9, 2**64 - 1, True, 8)
    resumed = request_of(settings, [1, 2, 3, 4], 5, Options(), 100, done=1)
    assert resumed is not None and resumed.max_tokens == 49 and not resumed.coupled
    greedy = request_of(params(ignore_eos=True, stop_token_ids=[4], all_stop_token_ids={2, 4}), [1], 0, Options(), 100)
    assert greedy is not None and greedy.stop_tokens == [4]
    huge = request_of(params(temperature=1.0, min_p=0.1, top_k=1 << 40), [1], 0, Options(coupled=True), 100)
    assert huge is not None and huge.coupled and huge.top_k == (1 << 32) - 1


def test_drafters_get_penalties_and_constraints() -> None:
    def convert(**settings: Any) -> Request:
        found = request_of(params(all_stop_token_ids={2}, **settings), [1], 0, Options(), 100)
        assert found is not None
        return found

    def form(**settings: Any) -> SimpleNamespace:
        names = ("json", "json_object", "regex", "choice", "grammar", "disable_any_whitespace")
        return SimpleNamespace(**{**dict.fromkeys(names), **settings})

    penalties = convert(presence_penalty=1.5, repetition_penalty=9.0, logit_bias={7: -100.0}).weighs
    assert penalties == {"presence": 1.5, "repetition": 4.0, "bias": {7: -100.0}} and convert().weighs == {}
    assert convert(structured_outputs=form(regex="a+")).grammar == (GrammarKind.REGEX, "a+")
    assert convert(structured_outputs=form(choice=["a", "b"])).grammar == (GrammarKind.LARK, 'start: "a" | "b"\n')
    for schema in ({"type": "array"}, '{"type": "array"}'):
        kind, text = convert(structured_outputs=form(json=schema)).grammar or (0, "")
        assert kind == GrammarKind.JSON_SCHEMA and json.loads(text)["type"] == "array"
    assert convert(structured_outputs=form(grammar="root ::= x")).grammar is None
    assert convert().grammar is None


@pytest.mark.parametrize(
    ("extra", "default", "drafters"),
    [(None, 8, 8), (None, 0, None), ({"dsdp_max_drafters": 0}, 8, None), ({"dsdp_max_drafters": 2}, 0, 2)]
    + [({"dsdp_max_drafters": bad}, 8, None) for bad in ("0", -1, 1.5, True)],
)
def test_request_or_operator_limits_prompt_sharing(extra: Any, default: int, drafters: int | None) -> None:
    request = request_of(params(extra_args=extra), [1], 0, Options(max_drafters=default), 100)
    assert (None if request is None else request.max_drafters) == drafters


def test_requests_without_a_seed_draw_their_own() -> None:
    seeds = {seed_of(params(), name, engine) for name in "ab" for engine in "xy"}
    assert len(seeds) == 4 and seed_of(params(), "a", "x") in seeds


def test_multi_node_engine_has_one_id(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each makes a configuration of its own, with an `instance_id` of its own."""

    def config(number: str, **parallel: Any) -> Any:
        return SimpleNamespace(instance_id=number, parallel_config=SimpleNamespace(**parallel))

    over = {"nnodes": 2, "master_addr": "10.0.0.1", "master_port": 29500}
    assert engine_of(config("a", **over)) == engine_of(config("b", **over)) != engine_of(config("a", nnodes=1))
    assert engine_of(config("a", nnodes=1)) != engine_of(config("b", nnodes=1))
    monkeypatch.setenv("MASTER_PORT", "29501")
    torchrun = {"distributed_executor_backend": "external_launcher"}
    assert engine_of(config("a", **torchrun)) == engine_of(config("b", **torchrun))


# ---------------------------------------------------------------- the coupled rule


@pytest.mark.parametrize(("size", "rows", "seed"), [(1000, 200, 1), (49152, 10, 2)])
def test_torch_sampling_matches_the_protocol(size: int, rows: int, seed: int) -> None:
    draw, rng = random.Random(seed), np.random.default_rng(seed)
    logits = rng.normal(0, 4, (rows, size)).astype(np.float32)
    logits[rng.random(logits.shape) < 0.2] = 1.5  # ties
    logits[rng.random(logits.shape) < 0.1] = -np.inf
    settings, positions, expected = [], [], []
    for row in logits:
        rule = SamplingParameters(
            draw.choice([1, 100, 52429, 65536, 200000]),
            draw.choice([0, 0, 1, 40, 700]),
            draw.choice([65536, 65536, 62259, 30000, 1]),
            draw.choice([0, 0, 1, 3277, 40000, 65536]),
        )
        key, position = draw.getrandbits(64), draw.choice([5, 17, 100000, 2**33 + 5])
        settings.append((rule.temperature_q16, rule.top_k, rule.top_p_q16, key - (key >> 63 << 64), rule.min_p_q16))
        positions.append(position)
        expected.append(CoupledSampler(rule, key).choose(row, position).token)
    chosen = BatchSampler(size).choose(torch.from_numpy(logits), torch.tensor(settings), torch.tensor(positions), True)
    assert chosen.tolist() == expected


def test_processor_forces_one_token_for_coupled_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    with install_stubs(monkeypatch):
        from reference_nodes.vllm.coupled import CoupledRule
        from reference_nodes.vllm.requests import SLOT_SEEDS

        SLOT_SEEDS[2] = 77
        states = RequestStates()
        processor = CoupledRule(None, states)
        settings = {
            0: params(temperature=0.8, seed=5, min_p=0.2, top_k=1 << 40),
            1: params(),
            2: params(temperature=1.3, top_p=0.5),
        }
        assert [processor.add_request(slot, each) for slot, each in settings.items()] == [True, False, True]
        processor.apply_staged_writes()
        before = torch.from_numpy(np.random.default_rng(3).normal(0, 3, (4, states.vocab_size)).astype(np.float32))
        rows = torch.tensor([2, 0, 0, 1], dtype=torch.int32)  # slot 0 has a draft
        context = SimpleNamespace(
            idx_mapping_np=np.array([2, 0, 1]), expanded_idx_mapping=rows, pos=torch.tensor([9, 4, 5, 8])
        )
        after = processor.apply(before.clone(), context)
        assert torch.equal(after[3], before[3])
        for row, (slot, position, seed) in enumerate([(2, 10, 77), (0, 5, 5), (0, 6, 5)]):
            rule = SamplingParameters.from_floats(
                settings[slot].temperature, 0, settings[slot].top_p, settings[slot].min_p
            )
            token = CoupledSampler(rule, seed).choose(before[row].numpy(), position).token
            assert torch.isfinite(after[row]).nonzero().tolist() == [[token]]
            assert after[row, token] == before[row, token]
        processor.add_request(0, params())  # another request in the slot
        processor.apply_staged_writes()
        assert torch.equal(processor.apply(before.clone(), context)[1], before[1])
        with pytest.raises(ValueError, match="dsdp_max_drafters is 'no'"):
            processor.validate_params(params(extra_args={"dsdp_max_drafters": "no"}))


# ---------------------------------------------------------------- drafts, on the host and on the device


def test_the_device_finds_the_same_drafts_as_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(4)
    rows = rng.integers(0, 2, (400, TOKENS + MAX_CHAIN_TOKENS)).astype(np.int32)
    rows[:, BASE] = rng.integers(1, 60, 400)
    rows[:, COUNT] = rng.integers(0, MAX_CHAIN_TOKENS + 1, 400)
    ends = rows[:, BASE].astype(np.int64) + rng.integers(-3, HISTORY + 4, 400)
    history = rng.integers(0, 2, (400, HISTORY))
    for row in range(0, 400, 2):  # half of them accept their drafts
        accepted = min(max(int(ends[row] - rows[row, BASE]), 0), HISTORY)
        history[row, HISTORY - accepted :] = rows[row, TOKENS : TOKENS + accepted]
    tokens, counts = drafts_in(rows, ends, history, NUM_SPECULATIVE_TOKENS)
    assert 50 < (counts > 0).sum() < 350
    with install_stubs(monkeypatch):
        from reference_nodes.vllm.speculator import drafts_on_device

        found = drafts_on_device(
            torch.from_numpy(rows).long(),
            torch.from_numpy(ends),
            torch.from_numpy(history),
            torch.full((400, NUM_SPECULATIVE_TOKENS), -7),
            torch.arange(-HISTORY, NUM_SPECULATIVE_TOKENS),
        ).numpy()
    for row, count in enumerate(counts):
        assert found[row].tolist() == [*tokens[row, :count], *[-7] * (NUM_SPECULATIVE_TOKENS - count)]


def test_one_pass_over_the_engines_arrays_finds_the_same_drafts(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(5)
    count, behind = 600, HISTORY + 4
    board = rng.integers(0, 2, (count, TOKENS + MAX_CHAIN_TOKENS)).astype(np.int32)
    board[:, SERIAL] = rng.integers(0, 4, count) > 0
    board[:, BASE], board[:, COUNT] = rng.integers(0, 60, count), rng.integers(0, MAX_CHAIN_TOKENS + 1, count)
    slots = rng.permutation(count).astype(np.int64) - 20  # some have none
    ends = board[slots, BASE].astype(np.int64) + rng.integers(-3, behind, count)
    places = rng.permutation(count)
    streams = rng.integers(0, 2, (count, 60 + behind)).astype(np.int32)
    for row in range(0, count, 2):  # half of them accept their drafts
        base, accepted = board[slots[row], BASE], min(max(0, ends[row] - board[slots[row], BASE]), MAX_CHAIN_TOKENS)
        streams[places[row], base : base + accepted] = board[slots[row], TOKENS : TOKENS + accepted]
    serials = np.ones(count, np.int64)
    rows = board[slots]
    rows[:, COUNT] *= (rows[:, SERIAL] == 1) & (slots >= 0)
    history = streams[places[:, None], np.maximum(ends[:, None] + np.arange(-HISTORY, 0), 0)]
    tokens, counts = drafts_in(rows, ends, history, NUM_SPECULATIVE_TOKENS)
    assert 50 < (counts > 0).sum() < 350
    with install_stubs(monkeypatch):
        from reference_nodes.vllm.matching import match

        found = np.zeros((count, 2 + NUM_SPECULATIVE_TOKENS), np.int64)
        filled = match(board, serials, slots, ends, places, streams, found)
    wanted = [[places[row], many, *tokens[row, :many]] for row, many in enumerate(counts) if many]
    assert [row[: 2 + row[1]].tolist() for row in found[:filled]] == wanted


def adapter(release: str, folder: Path, options: dict[str, Any], prompt: tuple[int, ...]) -> Engine32 | Engine35:
    vllm_config = config(folder, NUM_SPECULATIVE_TOKENS, {"plain_loopback": True, **options})
    if release == "0.32":
        from reference_nodes.vllm.custom_class import Proposer

        return Engine32(Proposer(vllm_config), prompt)
    from reference_nodes.vllm.speculator import Speculator

    states = RequestStates()
    return Engine35(Speculator(vllm_config, states.device, states), states, prompt)


@pytest.mark.usual("0.35")
@pytest.mark.parametrize("release", ["0.32", "0.35"])
@in_trio
async def test_an_engine_gets_the_drafts_of_a_node(
    release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = contract(max_tokens=2000)
    expected_tokens = list(target_only(settings))
    node_config = NodeConfig(roles=(Role.DRAFTER,), draft=drafter(1, 1.0), plain_loopback=True)
    async with open_node(node_config) as node:
        with install_stubs(monkeypatch):
            engine = adapter(release, write_tokenizer(tmp_path), {"peers": [node.address]}, settings.prompt)
            drafts = engine.step(expected_tokens[:1])
            done, accepted = 1, 0
            while accepted < 4 * NUM_SPECULATIVE_TOKENS:
                with trio.move_on_after(MAX_FORWARD_S):  # the forward of a real engine takes its time too
                    while engine.reach() < 2:
                        await trio.sleep(MAX_FORWARD_S / 50)
                sampled = expected_tokens[done : done + len(drafts) + 1]
                done += len(sampled)
                drafts = engine.step(sampled)
                assert drafts == expected_tokens[done : done + len(drafts)]
                accepted += len(drafts)
            engine.end()


def test_later_ranks_take_the_drafts_of_the_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = torch.tensor([[5, 6, 7, 8, 9]])
    with install_stubs(monkeypatch, Ranks(1, first)):
        engine = adapter("0.35", tmp_path, PEER, (1, 2))
        assert isinstance(engine, Engine35)
        assert engine.speculator._drafting is None and engine.step([3]) == first[0].tolist()


@pytest.mark.parametrize("release", ["0.32", "0.35"])
def test_plugin_error_is_only_logged(
    release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with install_stubs(monkeypatch):
        engine = adapter(release, write_tokenizer(tmp_path), PEER, (1, 2))
        drafting = (engine.speculator if isinstance(engine, Engine35) else engine.proposer)._drafting
        monkeypatch.setattr(drafting, "say", None)
        assert engine.step([3]) == engine.step([4, 5]) == []
        assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == [
            "DSDP: internal error in the plugin; decoding continues without drafts"
        ]


@pytest.mark.parametrize("more", [{"lora_request": "a"}, {"mm_features": ["image"]}, {"prompt_token_ids": None}])
def test_undraftable_requests_are_skipped(
    more: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with install_stubs(monkeypatch):
        new = adapter("0.35", write_tokenizer(tmp_path), PEER, (1, 2))
        assert isinstance(new, Engine35) and new.speculator._drafting.followed == {"r"}
        new.speculator.add_request(4, new_request("s", (1, 2), **more))
        assert new.speculator._drafting.followed == {"r"}
        new.end()
        old = adapter("0.32", write_tokenizer(tmp_path), PEER, (1, 2))
        assert isinstance(old, Engine32)
        old.runner.requests["s"] = new_request("s", (1, 2), **more)
        old.step([3])
        assert old.proposer._drafting.followed == {"r"}
        old.end()


def test_step_wait_time_is_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from dsdplab.bench import vllm_steps

    for name, value in {"STEPS": 6, "WARM": 2, "FORWARD": 0.0}.items():
        monkeypatch.setattr(vllm_steps, name, value)
    with install_stubs(monkeypatch):
        monkeypatch.setattr("vllm.SamplingParams", params, raising=False)
        found = vllm_steps.bench_steps(write_tokenizer(tmp_path), NUM_SPECULATIVE_TOKENS, PEER, [1, 3], 1)
    assert list(found) == ["1", "3"]
    for each in found.values():
        # no drafter is connected
        assert 0 < each["q1"] <= each["median"] <= each["q3"] and each["accepted_per_step"] == 0


def test_benchmark_text_report() -> None:
    from dsdplab.bench.vllm import DSDP, EngineResult, vllm_text

    way = EngineResult(DSDP, 0.8)
    result = {"tokens": [[1, 2, 3, 4]], "seconds": 2.0, "steps": 2, "drafted": 4, "accepted": 2}
    assert way.add(result) == [1, 2, 3, 4]
    report = {
        "model": "m",
        "vllm": "0.32.0",
        "draft_models": ["d"],
        "streams": 4,
        "identical_fraction": 0.75,
        "ways": [way.document(), EngineResult("alone", 0.0, [3.0], 3, 3).document()],
        "step_overhead_ms": {"1": {"median": 0.1, "q1": 0.1, "q3": 0.2, "accepted_per_step": 1.5}},
    }
    text = vllm_text(report)
    assert "3 of 4 streams are those of vLLM alone" in text
    assert ["DSDP", "0.8", "2", "(2", "to", "2)", "0.50", "0.50"] in [line.split() for line in text.splitlines()]


# ---------------------------------------------------------------- node lifecycle


class Node:
    """Stands in for :class:`reference_nodes.engine.Drafts`."""

    def __init__(self) -> None:
        self.alive, self.refused, self.calls = True, False, list[Any]()
        self.lag: dict[int, int] = {}

    def begin(self, request: Request) -> int:
        self.calls.append(("begin", tuple(request.prompt)))
        return request.prompt[0]

    def tell(self, slots: np.ndarray, sampled: list[list[int]]) -> None:
        self.calls.append(("tell", slots.tolist(), sampled))

    def behind(self, slots: np.ndarray, ends: np.ndarray) -> np.ndarray:
        return np.array([self.lag.get(slot, 0) for slot in slots.tolist()])

    def end(self, slot: int) -> None:
        self.calls.append(("end", slot))

    def close(self) -> None:
        self.alive = False


@pytest.fixture
def nodes() -> Iterator[tuple[list[Node], Drafting, list[float], Callable[[], None]]]:
    made: list[Node] = []
    clock = [0.0]

    def start() -> Any:
        made.append(Node())
        return made[-1]

    drafting = Drafting(start, 2, lambda: clock[0])

    def settle() -> None:
        """Wait until the thread has processed its queue."""
        from threading import Event

        done = Event()
        drafting._jobs.put(done.set)
        assert done.wait(30)

    yield made, drafting, clock, settle
    drafting.close()


def test_missed_tokens_end_drafting_for_a_request(nodes: Any) -> None:
    made, drafting, _, settle = nodes
    drafting.begin("a", lambda: Request([1, 2], 9))
    drafting.say(lambda: (["a", "b"], [4, 9], [[3, 4], [1]]))
    drafting.say(lambda: (["a"], [4], [[]]))
    drafting.say(lambda: (["a"], [7], [[7]]))  # 5 and 6 are missing
    drafting.say(lambda: (["a"], [8], [[8]]))
    settle()
    assert made[0].calls == [("begin", (1, 2)), ("tell", [1], [[3, 4]]), ("end", 1)]
    drafting.begin("a", lambda: Request([1, 2, 3], 9))  # it comes back after a preemption
    drafting.end(["a", "never"])
    settle()
    assert made[0].calls[3:] == [("begin", (1, 2, 3)), ("end", 1)]


def test_a_node_that_cannot_keep_up_gets_less_to_do(nodes: Any) -> None:
    made, drafting, clock, settle = nodes
    drafting.begin("a", lambda: Request([1], 9))
    drafting.begin("b", lambda: Request([2], 9))
    settle()
    made[0].lag = {1: MAX_LAG_TOKENS + 1, 2: MAX_LAG_TOKENS + 5}
    for end in (2, 3):
        drafting.say(lambda end=end: (["a", "b"], [end, end], [[5], [5]]))
        settle()
        assert made[0].calls[-1] == (("end", 2) if end == 2 else ("tell", [1], [[5]]))
    clock[0] += SHED_INTERVAL_S
    drafting.say(lambda: (["a"], [4], [[5]]))
    settle()
    assert made[0].calls[-1] == ("end", 1)


def test_number_of_drafted_requests_is_limited(nodes: Any) -> None:
    made, drafting, _, settle = nodes
    for name in "abc":
        drafting.begin(name, lambda: Request([1], 9))
    drafting.end("a")
    drafting.begin("d", lambda: None)
    settle()
    assert drafting.followed == {"b", "d"}
    assert made[0].calls == [("begin", (1,)), ("begin", (1,)), ("end", 1)]


def test_a_node_that_died_is_started_again_later(nodes: Any) -> None:
    made, drafting, clock, settle = nodes
    drafting.begin("a", lambda: Request([1], 9))
    settle()
    made[0].alive = False
    drafting.say(lambda: (["a"], [2], [[5]]))
    settle()
    assert drafting.chains(["a"]) is None
    drafting.begin("b", lambda: Request([2], 9))
    settle()
    assert len(made) == 1  # too early
    clock[0] += 2 * RESTART_DELAY_S
    drafting.begin("b", lambda: Request([2], 9))
    settle()
    assert len(made) == 2 and made[1].calls == [("begin", (2,))]
    made[1].alive = False
    drafting.say(lambda: (["b"], [2], [[5]]))
    settle()
    clock[0] += 2 * RESTART_DELAY_S
    drafting.begin("c", lambda: Request([3], 9))
    settle()
    assert len(made) == 2  # it crashed twice soon after starting
    clock[0] += MAX_RESTART_DELAY_S
    drafting.end("a")
    drafting.begin("c", lambda: Request([3], 9))
    settle()
    assert len(made) == 3


def test_refusal_lengthens_the_restart_backoff(nodes: Any) -> None:
    made, drafting, clock, settle = nodes
    settle()
    made[0].refused, made[0].alive = True, False
    for wait, started in ((2 * RESTART_DELAY_S, 1), (2 * RESTART_DELAY_S, 1), (MAX_RESTART_DELAY_S, 2)):
        clock[0] += wait
        drafting.begin("a", lambda: Request([1], 9))
        settle()
        assert len(made) == started


def test_missing_identity_is_reported(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    model = SimpleNamespace(tokenizer=str(write_tokenizer(tmp_path)), tokenizer_revision=None, max_model_len=99)
    drafts = _start(model, Options(peers=("127.0.0.1:1",), home=str(tmp_path)), NUM_SPECULATIVE_TOKENS)
    try:
        assert drafts.process.wait(60) == REFUSED and drafts.refused
    finally:
        drafts.close()
    (line,) = capfd.readouterr().err.splitlines()
    assert "the engine runs without drafts" in line and "dsdp join" in line


def test_node_startup_failure_is_only_logged(caplog: pytest.LogCaptureFixture) -> None:
    def start() -> Any:
        raise OSError("no space left")

    drafting = Drafting(start, 2)
    drafting.begin("a", lambda: Request([1], 9))
    drafting.say(lambda: (["a"], [2], [[5]]))
    drafting.close(30)
    assert drafting.chains(["a"]) is None
    assert len([record for record in caplog.records if record.levelname == "ERROR"]) == 1


@pytest.mark.parametrize("bad", [{"prompt": [vocabulary()[0]]}, {"prompt": []}, {"top_k": 2**40}, {"temperature": 1e9}])
def test_a_request_that_no_contract_can_hold_does_not_end_the_node(bad: dict[str, Any], tmp_path: Path) -> None:
    from reference_nodes.engine.process import offer_of

    offer = offer_of({"name": "e", "tokenizer": str(write_tokenizer(tmp_path)), "max_context": MAX_CONTEXT})
    assert (offer.vocabulary_size, offer.vocabulary_digest) == vocabulary()
    line = json.dumps({"slot": 0, "serial": 1, **vars_of(Request([1], 5)), **bad})
    service = service_of(offer)
    assert service._begin(json.loads(line), None, 0.0) == [] and not service.sessions


def vars_of(request: Request) -> dict[str, Any]:
    from dataclasses import asdict

    return asdict(request)


def service_of(offer: Any) -> Any:
    from dsdproto.roles._external_verifier import ExternalVerifier
    from reference_nodes.engine.process import Service

    return Service(ExternalVerifier(offer, NUM_SPECULATIVE_TOKENS), None)  # type: ignore[arg-type]

"""Stubs for the parts of vLLM that the plugin uses, and mock engines that generate TM-1's output.

Names and signatures match vLLM 0.35 and 0.32. If 0.35 is importable, as in `make vllm`, its real base classes are used.
"""

from __future__ import annotations

import json
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from reference_nodes.engine.shared_drafts import BASE, COUNT
from tests.support.live_nodes import vocabulary

ENGINE = "0123456789abcdef"
MAX_REQUESTS = 8
MAX_CONTEXT = 4096


class BaseSpeculator(ABC):
    @abstractmethod
    def init_cudagraph_manager(self, cudagraph_mode: Any) -> None: ...

    @abstractmethod
    def capture(self) -> None: ...

    @abstractmethod
    def propose(self, *args: Any, **kwargs: Any) -> torch.Tensor: ...

    def shutdown(self) -> None:
        self.over = True


class SpeculatorConfig:
    speculator_class: str | None = None
    supported_options: frozenset[str] = frozenset()


class LogitsProcessor(ABC):
    @abstractmethod
    def apply(self, logits: torch.Tensor, ctx: Any) -> torch.Tensor: ...


class Worker:
    def init_device(self) -> None: ...


class Ranks:
    """A tensor-parallel group. ``first``: what its first rank broadcasts."""

    def __init__(self, rank_in_group: int = 0, first: torch.Tensor | None = None) -> None:
        self.rank_in_group, self._first = rank_in_group, first
        self.world_size = 1 if first is None else 2

    def broadcast(self, drafts: torch.Tensor, src: int) -> torch.Tensor:
        assert src == 0 and self._first is not None and drafts.shape == self._first.shape
        return self._first


RUNNER = "vllm.v1.worker.gpu"


def _has_vllm() -> bool:
    """Whether vLLM 0.35 is there."""
    try:
        return find_spec(f"{RUNNER}.spec_decode.speculator_config") is not None
    except ModuleNotFoundError:
        return False


@contextmanager
def install_stubs(monkeypatch: pytest.MonkeyPatch, ranks: Ranks | None = None) -> Iterator[dict[str, str]]:
    """Install the vLLM stubs and reload the plugin within the block. Yield the registered methods."""
    methods: dict[str, str] = {}
    installed = _has_vllm()
    group = {"get_tp_group": lambda: ranks or Ranks()}
    workers = {"vllm.v1.worker.cpu_worker": {"CPUWorker": Worker}, "vllm.v1.worker.gpu_worker": {"Worker": Worker}}
    modules: dict[str, dict[str, Any]] = {
        f"{RUNNER}.spec_decode.speculator": {"BaseSpeculator": BaseSpeculator},
        f"{RUNNER}.spec_decode.speculator_config": {
            "SpeculatorConfig": SpeculatorConfig,
            "register_speculative_method": methods.__setitem__,
        },
        f"{RUNNER}.sample.logits_processor": {"LogitsProcessor": LogitsProcessor},
        "vllm.distributed": group,
        "vllm.platforms": {"current_platform": SimpleNamespace(is_cpu=lambda: True)},
        "vllm.v1.outputs": {"SamplerOutput": SimpleNamespace},
        "numba": {"njit": lambda **options: lambda function: function},
        **workers,
    }
    with monkeypatch.context() as patched:
        for name in [name for name in sys.modules if name.startswith("reference_nodes.vllm.")]:
            patched.delitem(sys.modules, name)
        if installed:
            patched.setattr(f"{RUNNER}.spec_decode.speculator_config.register_speculative_method", methods.__setitem__)
            patched.setattr("vllm.distributed.get_tp_group", group["get_tp_group"])
            modules = workers  # the V1 runner's modules no longer exist
        for name, content in modules.items():
            parts = name.split(".")
            for end in range(1, len(parts) + 1):
                part = ".".join(parts[:end])
                if part not in sys.modules or end == len(parts):
                    patched.setitem(sys.modules, part, ModuleType(part))
            vars(sys.modules[name]).update(content)
        yield methods
        for name in [name for name in sys.modules if name.startswith("reference_nodes.vllm.")]:
            del sys.modules[name]


def write_tokenizer(folder: Path) -> Path:
    """A tokenizer with the vocabulary of the test model."""
    size, _ = vocabulary()
    model = {"type": "WordLevel", "vocab": {str(i): i for i in range(size)}, "unk_token": "0"}
    (folder / "tokenizer.json").write_text(json.dumps({"version": "1.0", "added_tokens": [], "model": model}))
    return folder


def config(folder: Path, drafts: int, options: dict[str, Any]) -> SimpleNamespace:
    """A VllmConfig."""
    model = SimpleNamespace(tokenizer=str(folder), tokenizer_revision=None, max_model_len=MAX_CONTEXT)
    speculative = SimpleNamespace(num_speculative_tokens=drafts, speculator_options=options)
    return SimpleNamespace(
        model_config=model, speculative_config=speculative, instance_id=ENGINE, additional_config={"dsdp": options}
    )


def params(**changed: Any) -> SimpleNamespace:
    """SamplingParams, greedy."""
    plain: dict[str, Any] = {
        "temperature": 0.0,
        "top_k": 0,
        "top_p": 1.0,
        "min_p": 0.0,
        "seed": None,
        "max_tokens": 1000,
        "ignore_eos": False,
        "stop_token_ids": [],
        "all_stop_token_ids": set(),
        "extra_args": None,
        "repetition_penalty": 1.0,
    }
    names = "presence_penalty frequency_penalty min_tokens logit_bias allowed_token_ids structured_outputs logprobs"
    return SimpleNamespace(**{**dict.fromkeys([*names.split(), "bad_words"]), **plain, **changed})


class RequestStates:
    """The fields of the 0.35 runner's request slots that a speculator reads."""

    def __init__(self) -> None:
        self.device, self.max_num_reqs, self.vocab_size = torch.device("cpu"), MAX_REQUESTS, vocabulary()[0]
        self.total_len = SimpleNamespace(gpu=torch.zeros(MAX_REQUESTS, dtype=torch.int32))
        self.all_token_ids = SimpleNamespace(gpu=torch.zeros((MAX_REQUESTS, MAX_CONTEXT), dtype=torch.int32))

    def write(self, slot: int, tokens: Sequence[int]) -> None:
        self.total_len.gpu[slot] = len(tokens)
        self.all_token_ids.gpu[slot, : len(tokens)] = torch.tensor(tokens, dtype=torch.int32)


def new_request(name: str, prompt: Sequence[int], sampled: Sequence[int] = (), **changed: Any) -> SimpleNamespace:
    """Return a NewRequestData. ``sampled`` holds the tokens generated before a preemption."""
    plain: dict[str, Any] = {
        "req_id": name,
        "prompt_token_ids": list(prompt),
        "prefill_token_ids": [*prompt, *sampled],
        "sampling_params": params(),
        "lora_request": None,
        "mm_features": [],
    }
    return SimpleNamespace(**{**plain, **changed})


def count_drafts_ahead(drafting: Any, end: int) -> int:
    rows = drafting.chains(["r"])
    return 0 if rows is None or not rows[0, COUNT] else int(rows[0, BASE] + rows[0, COUNT]) - end


class Engine35:
    """One request in slot 3 of a 0.35 engine."""

    SLOT = 3

    def __init__(self, speculator: Any, states: RequestStates, prompt: Sequence[int]) -> None:
        self.speculator, self.states, self.stream = speculator, states, list(prompt)
        speculator.add_request(self.SLOT, new_request("r", prompt))

    def step(self, sampled: Sequence[int]) -> list[int]:
        """Append the ``sampled`` tokens, and return the next drafts."""
        self.stream += sampled
        self.states.write(self.SLOT, self.stream)
        batch = SimpleNamespace(num_reqs=1, req_ids=["r"], idx_mapping=torch.tensor([self.SLOT], dtype=torch.int32))
        last = torch.zeros((MAX_REQUESTS, 1), dtype=torch.int64)
        last[self.SLOT] = self.stream[-1]
        counts = torch.tensor([len(sampled)], dtype=torch.int32)
        out = self.speculator.propose(batch, {}, {}, None, None, counts, None, last, None, None, None)
        assert out.dtype == torch.int64
        drafts: list[int] = out[0].tolist()
        while drafts and drafts[-1] == self.stream[-1]:  # missing drafts are padded with the last token
            drafts.pop()
        return drafts

    def reach(self) -> int:
        """Tokens that are drafted beyond the end of the stream."""
        return count_drafts_ahead(self.speculator._drafting, len(self.stream))

    def end(self) -> None:
        self.speculator.on_requests_finished({"r"})
        self.speculator.shutdown()


class Engine32:
    """The same for 0.32, whose proposer finds its requests in the runner."""

    def __init__(self, proposer: Any, prompt: Sequence[int]) -> None:
        self.proposer, self.stream = proposer, list(prompt)
        self.request = SimpleNamespace(**vars(new_request("r", prompt)))
        batch = SimpleNamespace(req_ids=["r"])
        self.runner = proposer.runner = SimpleNamespace(requests={"r": self.request}, input_batch=batch)

    def step(self, sampled: Sequence[int]) -> list[int]:
        self.stream += sampled
        tokens = np.zeros((1, MAX_CONTEXT), np.int32)
        tokens[0, : len(self.stream)] = self.stream
        drafts: list[list[int]] = self.proposer.propose([list(sampled)], np.array([len(self.stream)]), tokens)
        return drafts[0]

    def reach(self) -> int:
        """Tokens that are drafted beyond the end of the stream."""
        return count_drafts_ahead(self.proposer._drafting, len(self.stream))

    def end(self) -> None:
        self.runner.requests.clear()
        self.proposer.propose([], np.zeros(0, np.int64), np.zeros((0, 1), np.int32))
        self.proposer.close()

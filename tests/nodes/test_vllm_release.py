"""The plugin against the real Python classes of vLLM 0.35, as far as they run without a GPU (`make vllm`)."""

from __future__ import annotations

import inspect
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from tests.support.vllm_stubs import RequestStates, install_stubs

pytestmark = pytest.mark.vllm

PEER = {"peers": ["127.0.0.1:7171"]}
RULE = "reference_nodes.vllm.coupled:CoupledRule"


@pytest.fixture(autouse=True)
def plugins() -> None:
    from vllm.plugins import load_general_plugins

    load_general_plugins()


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    from tests.models.random_folders import write_random_model

    return write_random_model("llama", tmp_path_factory.mktemp("model") / "tiny")


def speculative(model: Path, **options: Any) -> Any:
    from vllm.config import ModelConfig, ParallelConfig, SpeculativeConfig

    return SpeculativeConfig(
        method="dsdp",
        num_speculative_tokens=6,
        speculator_options={**PEER, **options},
        target_model_config=ModelConfig(model=str(model), dtype="float32"),
        target_parallel_config=ParallelConfig(),
    )


def test_the_configuration_of_a_user_is_understood(model: Path) -> None:
    config = speculative(model)
    assert config.speculator_config.speculator_class == "reference_nodes.vllm.speculator.Speculator"
    assert not config.target_model_config.logits_processors
    assert speculative(model, coupled=True).target_model_config.logits_processors == [RULE]


def test_invalid_config_gets_a_plugin_error(model: Path) -> None:
    with pytest.raises(ValueError, match="speculator_options has no 'peer'; the method dsdp takes peers"):
        speculative(model, peer=1)


def test_runner_interface_is_implemented() -> None:
    from vllm.v1.worker.gpu.sample.logits_processor import LogitsProcessor
    from vllm.v1.worker.gpu.spec_decode.speculator import BaseSpeculator

    from reference_nodes.vllm.coupled import CoupledRule
    from reference_nodes.vllm.speculator import Speculator

    for ours, theirs in ((Speculator, BaseSpeculator), (CoupledRule, LogitsProcessor)):
        assert not inspect.isabstract(ours)
        for name, method in inspect.getmembers(theirs, inspect.isfunction):
            if name.startswith("__") or name not in vars(ours):
                continue
            wanted = list(inspect.signature(method).parameters)
            found = [item.name for item in inspect.signature(getattr(ours, name)).parameters.values() if item.kind < 3]
            assert found == wanted[: len(found)]  # by position, and the rest by name
            inspect.signature(getattr(ours, name)).bind(**dict.fromkeys(wanted))


def test_the_processor_is_loaded_and_refuses_bad_requests() -> None:
    from vllm import SamplingParams
    from vllm.exceptions import VLLMValidationError
    from vllm.v1.worker.gpu.sample.logits_processor import (
        LogitsContext,
        build_custom_logits_processors,
        build_custom_logits_processors_params_validator,
    )

    validate = build_custom_logits_processors_params_validator([RULE])
    validate(SamplingParams(extra_args={"dsdp_max_drafters": 2}))
    with pytest.raises(VLLMValidationError, match="write a whole number from 0"):
        validate(SamplingParams(extra_args={"dsdp_max_drafters": "all"}))
    states: Any = RequestStates()
    states.prompt_len = states.prefill_len = None
    (processor,) = build_custom_logits_processors(SimpleNamespace(), states, False, [RULE])  # type: ignore[arg-type]
    assert processor.add_request(1, SamplingParams(temperature=0.8, seed=4))
    processor.apply_staged_writes()
    slots = torch.tensor([1], dtype=torch.int32)
    context = LogitsContext(
        expanded_idx_mapping=slots,
        idx_mapping=slots,
        idx_mapping_np=np.array([1]),
        expanded_local_pos=torch.tensor([0]),
        input_ids=torch.tensor([5]),
        pos=torch.tensor([7]),
        seq_lens_upper_bound_np=np.array([8]),
    )
    logits = torch.zeros((1, states.vocab_size))
    assert torch.isfinite(processor.apply(logits, context)).sum() == 1


def test_the_runner_builds_the_speculator(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with install_stubs(monkeypatch):
        from vllm.v1.worker.gpu.spec_decode import init_speculator

        config = speculative(model)
        states: Any = RequestStates()
        vllm_config: Any = SimpleNamespace(
            speculative_config=config, model_config=config.target_model_config, instance_id="0123"
        )
        speculator = init_speculator(vllm_config, states.device, states)
        assert type(speculator).__name__ == "Speculator"
        speculator.shutdown()

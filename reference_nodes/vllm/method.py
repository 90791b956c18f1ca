"""The ``dsdp`` speculative method for vLLM >= 0.35. Loaded in every process, so it must not import a model runner."""

from __future__ import annotations

from typing import Any

from vllm.v1.worker.gpu.spec_decode.speculator_config import SpeculatorConfig

from reference_nodes.vllm.options import options_of

PROCESSOR = "reference_nodes.vllm.coupled:CoupledRule"


class Method(SpeculatorConfig):  # type: ignore[misc]
    """The method's configuration, which vLLM reads before any worker exists."""

    speculator_class = "reference_nodes.vllm.speculator.Speculator"
    supported_options = frozenset({"speculator_options"})

    @classmethod
    def apply_options(cls, spec: Any) -> None:
        """Validate the options, and add the coupled logits processor if requested. Raises ValueError."""
        options = options_of(spec.speculator_options, spec.num_speculative_tokens)
        model = spec.target_model_config
        if not options.coupled or model is None:
            return
        if "processed" in str(model.logprobs_mode):
            raise ValueError(
                f"speculator_options.coupled masks all logits but the chosen token's, so logprobs_mode "
                f"{model.logprobs_mode!r} would report masked values; write raw_logprobs or raw_logits"
            )
        processors = list(model.logits_processors or ())
        if PROCESSOR not in processors:
            model.logits_processors = [*processors, PROCESSOR]

"""Load checkpoints as published: skip their vision and audio parts, and dequantize 4- and 8-bit weights."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from transformers import FineGrainedFP8Config
from transformers.quantizers import AutoHfQuantizer
from transformers.quantizers.auto import register_quantization_config, register_quantizer
from transformers.quantizers.quantizer_finegrained_fp8 import FineGrainedFP8HfQuantizer

from dsdpmodels.base import UnsupportedModel

FP8 = "dsdp_fp8"
DEQUANTIZERS = {"mxfp4": "mxfp4", "fp8": FP8, "mxfp8": FP8}
"""By `quant_method`: the quantizer that converts such weights to the model's precision while loading."""


def text_part(model_class: Any, config: Any) -> tuple[Any, Any]:
    """Return a model class and configuration without the vision and audio parts, whose weights are then not loaded."""
    text = config.get_text_config()
    if text is config:
        return model_class, config
    if model_class.config_class is type(text):
        text.quantization_config = quantisation(config)
        if text.quantization_config is None:
            del text.quantization_config
        return model_class, text

    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        model_class.__init__(self, *args, **kwargs)
        decoder, base = self.get_decoder(), self.base_model
        others = [name for name, part in base.named_children() if decoder not in part.modules()]
        for name in others if base not in (self, decoder) else ():
            setattr(base, name, None)
            skipped = rf"^{self.base_model_prefix}\.{re.escape(name)}\."
            self._keys_to_ignore_on_load_unexpected = {*(self._keys_to_ignore_on_load_unexpected or ()), skipped}

    return type(model_class.__name__, (model_class,), {"__init__": init, "__module__": model_class.__module__}), config


def quantisation(config: Any) -> Any:
    """Return the model's `quantization_config`, or None if the weights are not quantized."""
    configs = (config, config.get_text_config())
    return next(filter(None, (getattr(each, "quantization_config", None) for each in configs)), None)


def dequantize_on_load(config: Any) -> None:
    """Dequantize the formats in `DEQUANTIZERS` on load, as their kernels are rare and none is batch-invariant.

    Other methods are left to transformers. Raises UnsupportedModel if transformers cannot load them on this machine.
    """
    settings = quantisation(config)
    if settings is None:
        return
    method = settings.get("quant_method") if isinstance(settings, Mapping) else None
    try:
        if method in DEQUANTIZERS:
            settings = config.quantization_config = {
                **settings,
                "quant_method": DEQUANTIZERS[method],
                "dequantize": True,
            }
        AutoHfQuantizer.from_config(settings).validate_environment(device_map=None, weights_only=True)
    except Exception as error:  # a missing package or device, or an unknown method
        how = f"with {method}" if method else "without a quant_method, as in MLX models"
        raise UnsupportedModel(f"its weights are quantised {how}, which transformers cannot read here") from error


@register_quantization_config(FP8)
class _Fp8(FineGrainedFP8Config):  # type: ignore[misc]  # transformers' types are not read
    pass


@register_quantizer(FP8)
class _Fp8Reader(FineGrainedFP8HfQuantizer):  # type: ignore[misc]
    """An FP8 quantizer that skips the check for the accelerate package, which dequantizing does not need."""

    def validate_environment(self, *_: Any, **__: Any) -> None:
        pass

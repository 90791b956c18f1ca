"""Run a folder's vision tower and projector with PyTorch. The text model's weights are never read."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
import transformers
from safetensors import safe_open
from transformers.initialization import no_init_weights

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.files._companion_names import VISION_TENSOR
from dsdpmodels.files.hf_weights import weight_files
from dsdpmodels.pytorch.devices import device_for

from ._config import GEMMA3, GEMMA4, QWEN, SMOLVLM, Family, processor_settings

PROCESSORS = {
    SMOLVLM: "Idefics3ImageProcessorPil",
    QWEN: "Qwen2VLImageProcessorPil",
    GEMMA3: "Gemma3ImageProcessorPil",
    GEMMA4: "Gemma4ImageProcessorPil",
}
"""The variants that do not need torchvision."""


class TorchEncoder:
    """Encodes one tile at a time, in float32."""

    def __init__(self, family: Family, settings: Path, weights: Path, compute: Compute) -> None:
        """Raises UnsupportedModel if the weights do not fit the configuration."""
        try:
            self._device = device_for(compute)
        except ModelError:  # The model may run in llama.cpp, on a GPU that this build of PyTorch does not support.
            self._device = device_for(replace(compute, device="cpu"))
        options = processor_settings(settings) | {"do_resize": False, "do_image_splitting": False}
        self._processor = getattr(transformers, PROCESSORS[family]).from_dict(options)
        config = transformers.AutoConfig.from_pretrained(settings, trust_remote_code=False)
        with torch.device("meta"):
            model = transformers.AutoModel.from_config(config, trust_remote_code=False)
        for name, module in list(model.named_children()):
            if not VISION_TENSOR.match(f"{name}."):
                delattr(model, name)
            elif isinstance(module, transformers.PreTrainedModel):
                with no_init_weights():  # The tower computes tables that are not among its weights.
                    setattr(model, name, type(module)(module.config))
        report = model.load_state_dict(_read_weights(weights), strict=False, assign=True)
        if wrong := report.missing_keys or report.unexpected_keys:
            raise UnsupportedModel(f"the weight {wrong[0]} is {'missing' if report.missing_keys else 'unknown'}")
        self._model = model.to(self._device).eval()

    @torch.inference_mode()
    def encode(self, tile: np.ndarray) -> np.ndarray:
        """Map uint8 [height, width, 3] to float32 [rows, hidden]."""
        batch = self._processor([tile], return_tensors="pt", input_data_format="channels_last")
        names = ("pixel_values", "image_grid_thw", "image_position_ids")
        inputs = {name: batch[name].to(self._device) for name in names if name in batch}
        if "image_position_ids" in inputs:  # Gemma 4 pads to its largest size, which only costs time.
            used = inputs["image_position_ids"][0, :, 0] >= 0
            inputs = {name: value[:, used] for name, value in inputs.items()}
        return self._model.get_image_features(**inputs).pooler_output[0].cpu().numpy()


def _read_weights(folder: Path) -> dict[str, torch.Tensor]:
    weights = {}
    for path, names in weight_files(folder).items():
        with safe_open(path, "pt") as file:
            for name in filter(VISION_TENSOR.match, names or file.keys()):
                current = name.removeprefix("model.").replace("vision_tower.vision_model.", "vision_tower.")
                weights[current] = file.get_tensor(name).to(torch.float32, copy=True)
    return weights

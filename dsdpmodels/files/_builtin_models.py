"""Models with a built-in name: weights from the Hugging Face hub, quantized to four bits after the download.

Their weights are rounded as a Q4_1 file has them, because numeric profiles and receipts name those bits.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ._hub.cache import HubName
from .gguf_files import Progress
from .safetensors_files import bf16_bits, from_bf16, read_tensors, write_safetensors


@dataclass(frozen=True)
class Pullable:
    """The download source of a built-in model, and where it is stored."""

    hub: HubName  # includes the one file to download
    commit: str
    weights: str  # SHA-256 of that file
    sha256: str  # identifies the finished folder: the digest of the .gguf file with the same bits
    directory: str
    needs: int = 0  # bytes of disk space needed during download and quantization


PULLABLE = {
    "smollm2": Pullable(
        HubName("HuggingFaceTB/SmolLM2-135M-Instruct", "model.safetensors"),
        "12fd25f77366fa6b3b4b768ec3050bf629380bac",  # commit
        "5af571cbf074e6d21a03528d2330792e532ca608f24ac70a143f6b369968ab8c",  # SHA-256 of the download
        "b179c9523d0e6a0f98a330c7562b682750a6f8c8c15e5bc70ea373728110db53",  # digest that identifies the folder
        "smollm2-135m-instruct",  # folder name
        needs=560_000_000,  # bytes of disk space
    )
}
"""The models that are downloaded into the data directory, by alias."""


def write_rounded(weights: Path, text: Path, directory: Path, progress: Progress) -> None:
    """Fill the empty `directory` from the safetensors file `weights` and the JSON files in the folder `text`.

    Raises UnsupportedModel where the file is broken.
    """
    for path in text.glob("*.json"):
        shutil.copyfile(path, directory / path.name)
    write_safetensors(directory / "model.safetensors", _rounded(read_tensors(weights), progress))


def _rounded(tensors: Mapping[str, np.ndarray], progress: Progress) -> dict[str, np.ndarray]:
    """Round-trip bfloat16 bits through llama.cpp's quantization: Q4_1 for matrices, Q8_0 for the embedding."""
    from gguf import GGMLQuantizationType, dequantize, quantize

    found = {}
    for index, (name, bits) in enumerate(tensors.items()):
        progress("converting", index, len(tensors))
        value = from_bf16(bits)
        if value.ndim == 2:
            kind = GGMLQuantizationType.Q8_0 if "embed_tokens" in name else GGMLQuantizationType.Q4_1
            value = dequantize(quantize(value, kind), kind)
        found[name] = bf16_bits(value)
    progress("converting", len(tensors), len(tensors))
    return found

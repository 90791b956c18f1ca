"""Load the tensors of a hybrid or MoE model (`Stack`) under uniform names, with 2-D matrices and float32 vectors."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from ._stack_names import from_folder, from_gguf
from .dense import FAMILIES
from .gguf_blocks import Blocks, Matrix, halved
from .gguf_files import GgufFile
from .hf_files import LlamaConfig
from .hf_weights import open_weights
from .layer_names import wanted
from .safetensors_files import Rounded


def stack_in_folder(directory: Path, part: range | None) -> dict[str, Matrix]:
    """Load from a Hugging Face directory. `part`: the layers to be read (None: all). Raises UnsupportedModel."""
    found: dict[str, Matrix] = {}
    for stored, tensor in open_weights(directory, part, exact_vectors=True).items():
        if (name := from_folder(stored)) is None:
            continue
        if len(tensor.shape) > 2:  # Concatenate the experts along the rows.
            flat = (tensor.stored if isinstance(tensor, Rounded) else tensor).reshape(-1, tensor.shape[-1])
            tensor = Rounded(flat) if isinstance(tensor, Rounded) else flat
        found[name] = tensor
    return found


def stack_in_gguf(file: GgufFile, c: LlamaConfig, part: range | None) -> dict[str, Matrix]:
    """Like `stack_in_folder`, but for a GGUF file. Matrices stay in their quantized blocks."""
    found: dict[str, Matrix] = {}
    interleaved = file.family in FAMILIES and FAMILIES[file.family].interleaved
    for tensor in file.tensors.values():
        name, width = from_gguf(tensor.name, c.layers), tensor.shape[0]
        if len(tensor.shape) == 1 and not name.endswith("_gate.weight"):  # ggml drops the axis of a single row
            if wanted(name, part):
                found[name] = np.asarray(file.unpacked(tensor), np.float32)
            continue
        matrix = Blocks(tensor.tensor_type.name, tensor.data.reshape(-1, tensor.data.shape[-1]), width)
        if interleaved and name.endswith(("q_proj.weight", "k_proj.weight")):
            matrix = matrix[halved(matrix.shape[0], c.heads if "q_proj" in name else c.kv_heads)]
        found[name] = matrix
    return found

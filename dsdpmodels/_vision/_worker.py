"""The worker process that holds an image encoder."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer

from dsdpmodels._worker_process import serve, worker_compute
from dsdpmodels.base import UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.files.safetensors_files import bf16_bits
from dsdproto._images import make_image

from ._base import EncodedImage, ImageError
from ._config import Geometry
from ._files import EncoderFiles


def load(
    files: EncoderFiles, geometry: Geometry, text: Path, compute: Compute
) -> Callable[[Sequence[str | np.ndarray]], EncodedImage]:
    """Load an encoder, and return a function that encodes the decoder's result. `text`: the tokenizer's folder."""
    encode_tile: Callable[[np.ndarray], np.ndarray]
    if files.settings is None:
        from ._mtmd import MtmdEncoder

        encode_tile = MtmdEncoder(files.weights, worker_compute(compute)).encode
    else:
        from ._torch import TorchEncoder

        encode_tile = TorchEncoder(geometry.family, files.settings, files.weights, worker_compute(compute)).encode
    tokenizer = Tokenizer.from_file(str(text / "tokenizer.json"))
    tokenizer.no_padding()
    tokenizer.no_truncation()
    placeholder = tokenizer.token_to_id(geometry.family.placeholder)
    if placeholder is None:  # Some GGUF files of Gemma 3 lack it. The model never reads its embedding.
        placeholder = tokenizer.token_to_id("<pad>")
    if placeholder is None:
        raise UnsupportedModel(f"the tokenizer has no {geometry.family.placeholder}")

    def encode(parts: Sequence[str | np.ndarray]) -> EncodedImage:
        tokens: list[int] = []
        images = []
        for part in parts:
            if isinstance(part, str):
                tokens += tokenizer.encode(part, add_special_tokens=False).ids
                continue
            rows = encode_tile(part)
            height, width = (side // geometry.cell for side in part.shape[:2])
            if len(rows) != height * width:
                raise UnsupportedModel(f"it returned {len(rows)} rows instead of {height} x {width}")
            images.append(make_image(len(tokens), height, width, bf16_bits(rows).astype("<u2").tobytes()))
            tokens += [placeholder] * len(rows)
        return EncodedImage(tuple(tokens), tuple(images))

    return encode


if __name__ == "__main__":
    serve(load, ImageError)

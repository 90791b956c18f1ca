"""The main program of an `EncoderProcess`."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from dsdpmodels._worker_process import serve, worker_compute
from dsdpmodels.compute import Compute
from dsdpsystem._processes import lower_priority

from ._base import Encoder, InputError, encode


def load_encoder(path: Path, compute: Compute) -> Encoder:
    """Load a folder or a GGUF file, importing only its engine."""
    compute = worker_compute(compute)
    if path.is_dir():
        from ._torch import TorchEncoder

        return TorchEncoder(path, compute)
    from ._llamacpp import LlamaCppEncoder

    return LlamaCppEncoder(path, compute)


def main() -> None:
    lower_priority()  # Chats on the same cores go first.
    serve(lambda path, compute: partial(encode, load_encoder(path, compute)), InputError)


if __name__ == "__main__":
    main()

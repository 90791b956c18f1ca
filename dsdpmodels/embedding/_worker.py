"""The main program of an `EncoderProcess`. It answers each pickle on standard input with one, and exits at EOF."""

from __future__ import annotations

import os
import pickle
import sys
from dataclasses import replace
from pathlib import Path

from dsdpmodels.base import BackendError, UnsupportedModel
from dsdpmodels.compute import NO_GPU, Compute
from dsdpsystem._processes import lower_priority

from ._base import Encoder, InputError, encode


def load_encoder(path: Path, compute: Compute) -> Encoder:
    """Load a folder or a GGUF file, importing only its engine."""
    if compute.device == "auto" and os.environ.get(NO_GPU, "0") not in ("", "0"):
        compute = replace(compute, device="cpu")
    if path.is_dir():
        from ._torch import TorchEncoder

        return TorchEncoder(path, compute)
    from ._llamacpp import LlamaCppEncoder

    return LlamaCppEncoder(path, compute)


def main() -> None:
    lower_priority()  # Chats on the same cores go first.
    replies = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # An engine may print.
    encoder = None
    while sys.stdin.buffer.peek(1):  # type: ignore[union-attr]
        arguments = pickle.load(sys.stdin.buffer)
        reply: object = None
        try:
            if encoder is None:
                encoder = load_encoder(*arguments)
            else:
                reply = encode(encoder, *arguments)
        except InputError as error:
            reply = error
        except UnsupportedModel as error:
            reply = UnsupportedModel(str(error))
        except Exception as error:  # Unpickling an engine's own exception would import the engine into the node.
            reply = BackendError(f"{type(error).__name__}: {error}")
        pickle.dump(reply, replies)
        replies.flush()


if __name__ == "__main__":
    main()

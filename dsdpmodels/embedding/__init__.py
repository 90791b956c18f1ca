"""Text embeddings, computed in a worker process: by llama.cpp for GGUF files, and by PyTorch for folders. Internal."""

from ._base import Embeddings, InputError
from ._in_use import is_in_use, mark_in_use
from ._models import EmbeddingModel, find_model, stored_models
from ._process import EncoderProcess
from ._sharing import bytes_on_peers, copy_from_peers, digest_of, shared_files

__all__ = [
    "EmbeddingModel", "Embeddings", "EncoderProcess", "InputError", "bytes_on_peers", "copy_from_peers", "digest_of",
    "find_model", "is_in_use", "mark_in_use", "shared_files", "stored_models",
]  # fmt: skip

"""Text embeddings, computed in a worker process: by llama.cpp for GGUF files, and by PyTorch for folders. Internal."""

from ._base import Embeddings, InputError
from ._in_use import is_in_use, mark_in_use
from ._models import EmbeddingModel, find_model, stored_models
from ._process import EncoderProcess

__all__ = [
    "EmbeddingModel", "Embeddings", "EncoderProcess", "InputError", "find_model", "is_in_use", "mark_in_use",
    "stored_models",
]  # fmt: skip

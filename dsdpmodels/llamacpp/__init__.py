"""The llama.cpp engine: runs a .gguf file in this process, in any architecture and quantization that llama.cpp knows.

By default llama.cpp selects kernels by batch size, so a row's logits would depend on the rest of the batch. Flags and
padding prevent that (see :mod:`.loading`), a startup probe checks it, and the numeric profile records the result.
That takes one context for each session (:mod:`.sessions`). On a GPU, and wherever else no profile is claimed, all
sessions share one (:mod:`._shared`). The engines for trees and chains work with both layouts.
"""

from ._footprint import state_bytes
from ._support import refusal
from .loading import load_draft, load_target, open_draft, open_target

__all__ = ["load_draft", "load_target", "open_draft", "open_target", "refusal", "state_bytes"]

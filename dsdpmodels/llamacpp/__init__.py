"""llama.cpp in this process: every architecture and kind of weights that it knows, from a .gguf file.

Its defaults choose kernels by the number of rows, so a row's bits would depend on what else is computed. Switches and
padding prevent that (see :mod:`.loading`), a probe at start checks it, and the profile says what was found.
"""

from ._footprint import state_bytes
from ._verdict import refusal
from .loading import load_draft, load_target, open_draft, open_target

__all__ = ["load_draft", "load_target", "open_draft", "open_target", "refusal", "state_bytes"]

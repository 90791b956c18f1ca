"""Package the built-in engine for a browser: its kernels as WebAssembly, and a draft model as a memory image.

The browser needs no model format and no tokenizer. Its side is `draft-engine.js` in the web UI. Its logits are close to
the native engine's but not bit-identical, so a browser only drafts and never verifies.
"""

from __future__ import annotations

from importlib import import_module

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files.models_store import locate

from ._image import KINDS, MAX_BYTES, Image, Unfit

__all__ = ["KINDS", "MAX_BYTES", "Image", "Unfit", "image_of"]


def image_of(name: str, target: str | None = None) -> Image:
    """Build the browser image of a draft model, quantized to 4 bits. Takes about a second per 100 million weights.

    :param name: a `--draft-model` value.
    :param target: a `--model` value. Needed only for a bundled draft model, which shares tensors with its target.

    Raises Unfit, if possible before reading weights, and ModelError if a model is not on this machine.
    """
    try:
        files = locate(name)
        if files.kind not in ("llama", "draft"):
            raise Unfit(f"A browser runs only models that the built-in engine supports, and {files.name} is not one.")
        try:
            import_module("llvmlite.binding")
        except (ImportError, OSError) as error:  # OSError: its shared library does not load
            raise Unfit("The node lacks llvmlite, which compiles the engine for a browser.") from error
        from ._build import make

        return make(files, locate(target) if target and files.kind == "draft" else None)
    except UnsupportedModel as error:
        raise Unfit("The draft model's files cannot be converted to four-bit weights for a browser.") from error

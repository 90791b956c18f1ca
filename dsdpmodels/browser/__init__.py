"""The own engine for a browser's tab: its kernels as WebAssembly, and a draft model as an image of their memory.

The tab needs no model format and no tokenizer. Its side is `draft-engine.js` of the page. Its logits are near those of
the native engine but not the same bits, so a tab drafts and never verifies.
"""

from __future__ import annotations

from importlib import import_module

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files.models_store import locate

from ._image import KINDS, MOST_BYTES, Image, Unfit

__all__ = ["KINDS", "MOST_BYTES", "Image", "Unfit", "image_of"]


def image_of(name: str, target: str | None = None) -> Image:
    """A draft model in four bits, whatever its files have. It takes about a second for 100 million weights.

    :param name: as `--draft-model` takes it.
    :param target: as `--model` takes it. Only a shipped draft model needs it, which shares tensors with its target.

    Raises Unfit, before it reads weights where it can; ModelError where a name leads to no model on this machine.
    """
    try:
        files = locate(name)
        if files.kind not in ("llama", "draft"):
            raise Unfit(f"A browser computes only what the own engine computes, and {files.name} is no such model.")
        try:
            import_module("llvmlite.binding")
        except (ImportError, OSError) as error:  # the second: its library does not load
            raise Unfit("The node lacks llvmlite, which compiles the engine for a browser.") from error
        from ._making import make

        return make(files, locate(target) if target and files.kind == "draft" else None)
    except UnsupportedModel as error:
        raise Unfit("The draft model's files cannot be made into four-bit weights for a browser.") from error

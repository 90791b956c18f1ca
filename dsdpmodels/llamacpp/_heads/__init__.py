"""Draft heads in llama.cpp. Each target context owns a second context for the head, with the same sequence ids."""

from __future__ import annotations

from dsdpmodels.base import BackendError
from dsdpmodels.files._heads import HeadFile, HeadKind
from dsdpmodels.files.scratch import Say
from dsdpmodels.llamacpp._placement import Placement
from dsdpmodels.llamacpp.model import Context, Model

from ._assistant import AssistantContext
from ._base import HeadedContext, HeadModel, has_heads
from ._dflash import DFlashContext
from ._mtp import MtpContext

__all__ = ["HeadedContext", "has_heads", "use_head"]

_CONTEXTS = {HeadKind.MTP: MtpContext, HeadKind.ASSISTANT: AssistantContext, HeadKind.DFLASH: DFlashContext}


def use_head(model: Model, file: HeadFile | None, say: Say) -> bool:
    """Enable a separate head, or else the embedded one, in the model's future contexts. Return whether it runs."""
    try:
        if not has_heads(model.library):
            raise BackendError("this build of llama.cpp has no draft heads")
        if file is not None:
            # It follows the last layers, but needs all devices to read the target's tensors.
            gpus = model.placement.devices
            last = Placement(gpus, split=tuple(float(gpu == gpus[-1]) for gpu in gpus))
            model.head = HeadModel(model.library, file.path, model.device, fast=True, head=True, placement=last)
        model.contexts = _CONTEXTS[file.kind if file else HeadKind.MTP]
        context = model.open(256, 1, 2, snapshots=0)
        assert isinstance(context, HeadedContext)
        context.head()
    except BackendError as error:
        say(f"note: not using the draft head in {file.path if file else 'the model'}: {error}")
        model.contexts, model.head = Context, None
    return model.contexts is not Context

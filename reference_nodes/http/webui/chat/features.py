"""Which of the web UI's settings apply to a model."""

from __future__ import annotations

from contextlib import suppress

from dsdpmodels._vision import image_support
from dsdpmodels.base import UnsupportedModel
from reference_nodes.running import Node
from reference_nodes.text.images.encoding import reads_images
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.reasoning_setting import can_reason


def model_features(node: Node, target: Target | None) -> dict[str, bool]:
    """Return whether the model supports ``reasoning`` and ``images``, or nothing if that is not known."""
    if target is not None:
        with suppress(UnsupportedModel):  # A request reports a broken chat template.
            return {"reasoning": can_reason(target.vocabulary), "images": reads_images(node, target)}
    return {}


def image_advice(target: Target | None) -> dict[str, str]:
    """Return ``image_advice`` if this machine lacks the package for the model's image encoder. Not for guests."""
    support = target and image_support(target.vocabulary.files)
    return {"image_advice": support.advice} if support and support.state == "missing_extra" else {}

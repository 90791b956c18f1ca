"""Which of the web UI's settings apply to a model."""

from __future__ import annotations

from contextlib import suppress

from dsdpmodels.base import UnsupportedModel
from reference_nodes.running import Node
from reference_nodes.text._image_encoding import reads_images
from reference_nodes.text._reasoning_setting import can_reason
from reference_nodes.text.catalogue import Target


def model_features(node: Node, target: Target | None) -> dict[str, bool]:
    """Return whether the model supports ``reasoning`` and ``images``, or nothing if that is not known."""
    if target is not None:
        with suppress(UnsupportedModel):  # A request reports a broken chat template.
            return {"reasoning": can_reason(target.vocabulary), "images": reads_images(node, target)}
    return {}

"""Encode a request's images for its target, before the prompt is built."""

from __future__ import annotations

from dataclasses import replace

from dsdpmodels._vision import ImageError, image_support
from dsdpmodels.base import BackendError, ModelError
from dsdproto.registry import DEFAULT_RETENTION_S
from reference_nodes.running import Node
from reference_nodes.text._domains import cache_domain
from reference_nodes.text._image_pool import ImagePool
from reference_nodes.text._images import PromptImage, files_in, fit_contract, num_image_tokens, replace_files
from reference_nodes.text.catalogue import Target, announced_targets
from reference_nodes.text.errors import RequestError
from reference_nodes.text.request import Request

UNSUPPORTED = "images_unsupported"
IMAGE_ERRORS = {
    "unsupported_model": UNSUPPORTED,
    "missing_extra": UNSUPPORTED,
    "invalid_image": "invalid_image",
    "too_large": "invalid_image",
    "failed": "encoder_failed",
}
"""The request's error code for each reason of an `ImageError`."""

_pools: dict[Node, ImagePool] = {}


def _pool(node: Node) -> ImagePool:
    """Return the node's pool, which starts with its first image."""

    async def run() -> None:
        try:
            await _pools[node].run()
        finally:
            del _pools[node]

    if node not in _pools:
        node.nursery.start_soon(run)
        _pools[node] = ImagePool(node.nursery, node.config.compute)
    return _pools[node]


def _verifiers_refuse(node: Node, target: Target) -> bool:
    """Return whether no verifier reads images (clause IM-2). If this node sees none, the leader decides."""
    offers = [offer for offer in announced_targets(node) if offer.name == target.name]
    return bool(offers) and not any(offer.image_hidden for offer in offers)


def reads_images(node: Node, target: Target) -> bool:
    """Return whether to advertise image input. Downloads nothing."""
    if _verifiers_refuse(node, target):
        return False
    return image_support(target.vocabulary.files).state in ("ready", "not_downloaded")


async def can_encode(node: Node, target: Target) -> bool:
    """Return whether a request may have images, after downloading the encoder if needed."""
    return not _verifiers_refuse(node, target) and await _pool(node).can_open(target.vocabulary)


async def encode_images(node: Node, target: Target, request: Request) -> Request:
    """Return the request with each `ImageFile` replaced by a `PromptImage`. Raises :class:`RequestError`."""
    files = files_in(request.messages)
    if not files:
        return request
    if _verifiers_refuse(node, target):
        text = f"{target.name} does not read images on this cluster. Remove them, or choose a model with `dsdp models`."
        raise RequestError(text, param=files[-1].name, code=UNSUPPORTED)
    domain = cache_domain(node, request.cache_salt, request.guest)
    asked_s = DEFAULT_RETENTION_S if request.guest else max(request.retention_s or 0, DEFAULT_RETENTION_S)
    retention_s = min(max(asked_s, 0 if request.guest else node.config.retention_s), node.config.max_retention_s)
    images: list[PromptImage] = []
    for file in reversed(files):
        try:
            images.insert(0, await _pool(node).encode(target.vocabulary, file, domain, retention_s))
        except (ModelError, BackendError) as error:
            code = IMAGE_ERRORS[error.reason if isinstance(error, ImageError) else "failed"]
            text = f"Cannot use `{file.name}`: {str(error).rstrip('.')}."
            raise RequestError(text, param=file.name, code=code) from error
        if not fit_contract(images) or num_image_tokens(images) >= target.max_context:
            break
    # Older images cannot be part of a prompt that fits. Truncation needs only an estimate of their size.
    estimate = replace(images[0], tiles=tuple(replace(tile, data=None) for tile in images[0].tiles))
    skipped = [estimate] * (len(files) - len(images))
    return replace(request, messages=replace_files(request.messages, skipped + images))

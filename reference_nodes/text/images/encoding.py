"""Plan and encode a request's images for its target. Only those of the current question can fail the request."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from dsdpmodels._vision import ImageError, ImageOutline, image_support
from dsdpmodels._vision._files import find_encoder, has_tower
from dsdpmodels.base import BackendError, ModelError
from dsdproto.registry import MAX_IMAGES
from reference_nodes.request_error import TOO_LONG, RequestError
from reference_nodes.running import Node
from reference_nodes.text.image_input import ImageFile, Part, current_question, files_in, images_in, replace_images
from reference_nodes.text.images.peer_encoders import PeerEncoders, encoding_peers
from reference_nodes.text.images.plan import Attachment, apply_plan, attachments_of
from reference_nodes.text.images.pool import ImagePool
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.models.on_demand import announced_targets
from reference_nodes.text.prompt.build import build_prompt
from reference_nodes.text.prompt.domains import cache_domain, retention_of
from reference_nodes.text.request import Request, Unapplied
from reference_nodes.text.thread_pools import pool_for, run_in_pool, size_of_request

UNSUPPORTED = "images_unsupported"
IMAGE_ERRORS = {
    "unsupported_model": UNSUPPORTED,
    "missing_extra": UNSUPPORTED,
    "invalid_image": "invalid_image",
    "too_large": "invalid_image",
    "failed": "encoder_failed",
}
"""The request's error code for each reason of an `ImageError`."""
MAX_DECODED = 3 * MAX_IMAGES
"""Bounds the work for one request. Older images could not be part of its prompt anyway."""

_pools: dict[Node, ImagePool] = {}


def image_pool(node: Node) -> ImagePool:
    """Return the node's pool, which starts with its first image."""

    async def run() -> None:
        try:
            await _pools[node].run()
        finally:
            del _pools[node]

    if node not in _pools:
        node.nursery.start_soon(run)
        _pools[node] = ImagePool(node.nursery, node.config.compute, PeerEncoders(node))
        node.caller_stores.add(_pools[node])
    return _pools[node]


def _verifiers_refuse(node: Node, target: Target) -> bool:
    """Return whether no verifier reads images (clause IM-2). If this node sees none, the leader decides."""
    offers = [offer for offer in announced_targets(node) if offer.name == target.served_name]
    return bool(offers) and not any(offer.image_hidden for offer in offers)


def reads_images(node: Node, target: Target) -> bool:
    """Return whether to advertise image input. Downloads nothing."""
    if _verifiers_refuse(node, target):
        return False
    state = image_support(target.vocabulary.files).state
    if state == "missing_extra":
        return bool(encoding_peers(node, target.served_name))
    return state in ("ready", "not_downloaded")


def _lacks_only_package(node: Node, target: Target) -> bool:
    """Return whether the model is known to read images, but this machine lacks the package for its encoder."""
    files = target.vocabulary.files
    if _verifiers_refuse(node, target) or image_support(files).state != "missing_extra":
        return False
    return has_tower(files) or find_encoder(files) is not None


async def plan_images(node: Node, target: Target, request: Request) -> Request:
    """Decode the request's files, and decide how each enters the prompt. Raises :class:`RequestError`."""
    if not files_in(request.messages):
        return request
    attachments = list(attachments_of(request.messages))
    required = [each for each in attachments if each.required]
    if len(required) > MAX_IMAGES:
        raise RequestError(f"A message can have {MAX_IMAGES} images. Send fewer.", param="messages", code=TOO_LONG)
    # Skipping in steps keeps the prefix stable.
    num_skipped = max(len(attachments) - MAX_DECODED + MAX_IMAGES, 0) // MAX_IMAGES * MAX_IMAGES
    for attachment in (*required, *(each for each in attachments[num_skipped:] if not each.required)):
        try:
            attachment.outline = await _outline(node, target, request, attachment)
        except RequestError as error:
            as_text = error.code == UNSUPPORTED and attachment.file.typed_path
            if error.code == "overloaded" or (attachment.required and not as_text):
                raise
            if error.code == UNSUPPORTED and attachment.is_latest_result and _lacks_only_package(node, target):
                advice = image_support(target.vocabulary.files).advice
                text = f"No machine of this cluster can encode images for {target.name}: {advice}."
                raise RequestError(text, param=error.param, code=UNSUPPORTED) from error
            unsupported = f"{target.name} cannot read images here"
            attachment.problem = unsupported if error.code == UNSUPPORTED else error.text.rstrip(".")
    # `dsdp run` leaves the length check to the leader, so its target has no limit.
    contexts = [offer.max_context for offer in announced_targets(node) if offer.name == target.served_name]
    target = replace(target, max_context=min(target.max_context, max(contexts, default=target.max_context)))
    return await run_in_pool(pool_for(size_of_request(request)), partial(apply_plan, target, request, attachments))


async def _outline(node: Node, target: Target, request: Request, attachment: Attachment) -> ImageOutline:
    file = attachment.file
    if file.error is not None:
        raise file.error
    pool = image_pool(node)
    if _verifiers_refuse(node, target) or not (attachment.required or await pool.can_open(target.vocabulary)):
        text = f"{target.name} does not read images on this cluster. Remove them, or choose a model with `dsdp models`."
        raise RequestError(text, param=file.name, code=UNSUPPORTED)
    domain, retention_s = _cache_scope(node, request)
    try:
        if not attachment.required:
            pool.check_encodable(target.vocabulary, file, domain)
        return await pool.outline(target.vocabulary, file, domain, retention_s)
    except (ModelError, BackendError) as error:
        raise _request_error(file, error) from error


async def encode_images(node: Node, target: Target, request: Request) -> Request:
    """Plan the request's images, and encode those that truncation keeps. Raises :class:`RequestError`."""
    request = await plan_images(node, target, request)
    while any(image.pending for image in images_in(request.messages)):
        prompt = await run_in_pool(pool_for(size_of_request(request)), partial(build_prompt, target, request))
        needed = {tile.digest for tile in prompt.images if tile.data is None}
        if not needed:
            break
        request = await _encode_needed(node, target, request, needed)
    return request


async def _encode_needed(node: Node, target: Target, request: Request, digests: set[bytes]) -> Request:
    images = images_in(request.messages)
    required = images_in(request.messages[index] for index in current_question(request.messages))
    parts: list[Part] = list(images)
    unapplied = list(request.unapplied)
    for index, image in reversed(list(enumerate(images))):
        file = image.pending
        if file is None or file.digest not in digests:
            continue
        try:
            parts[index] = await image_pool(node).encode(target.vocabulary, file, *_cache_scope(node, request))
        except (ModelError, BackendError) as error:
            if image in required:
                raise _request_error(file, error) from error
            parts[index] = file.placeholder
            text = f"the model does not see an earlier image: {error}"
            unapplied.append(Unapplied(file.name.partition(".")[0], file.kind, text))
    return replace(request, messages=replace_images(request.messages, parts), unapplied=tuple(unapplied))


def _request_error(file: ImageFile, error: Exception) -> RequestError:
    code = IMAGE_ERRORS[error.reason if isinstance(error, ImageError) else "failed"]
    return RequestError(f"Cannot use `{file.name}`: {str(error).rstrip('.')}.", param=file.name, code=code)


def _cache_scope(node: Node, request: Request) -> tuple[bytes | None, float]:
    """Return the cache domain of a request's images, and their retention in seconds."""
    return cache_domain(node, request), retention_of(node, request)

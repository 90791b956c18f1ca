"""Who may fetch which of a model's files from a peer, and which manifests are valid (spec/weights.md)."""

from __future__ import annotations

import re
from collections.abc import Collection
from hashlib import sha256

from dsdproto.registry import Role
from dsdproto.wire.messages import Manifest

DIGESTED_TEXT = ("config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja")
"""The files of a folder that count for a model's digest, besides its weights (clause PL-5)."""
FILLER_DIGEST = sha256(b"dsdp filler").digest()
"""Names the endless blob of zeros with which members measure their links (clause WT-8)."""
_FILE_NAME = re.compile(r"([a-zA-Z0-9][\w.+-]*/)*[a-zA-Z0-9][\w.+-]*\.(safetensors|gguf|json|jinja)", re.ASCII)
_WINDOWS_DEVICE = re.compile(r"(^|/)(con|prn|aux|nul|com\d|lpt\d)[./]", re.IGNORECASE)


def may_fetch_weights(certified: Collection[int] | None, *, target: bool) -> bool:
    """Return whether a peer may fetch a shared model's weights, and not only its tokenizer (clause WT-3).

    :param certified: the roles to which the peer's certificate limits it; None if it has no limits.
    :param target: whether the cluster uses the model as a target, and not only as a draft model.
    """
    needed = (Role.VERIFIER, Role.STAGE) if target else (Role.DRAFTER,)
    return certified is None or any(role in certified for role in needed)


def is_weight_file(name: str) -> bool:
    """Return whether a file in a manifest holds tensors."""
    return name.endswith((".safetensors", ".gguf"))


def model_digest(manifest: Manifest) -> bytes:
    """Return the digest that identifies a model in placement reports (clause PL-5)."""
    digests = {file.name: file.digest for file in manifest.files}
    weights = " ".join(sorted(digest.hex() for name, digest in digests.items() if is_weight_file(name)))
    text = () if any(name.endswith(".gguf") for name in digests) else DIGESTED_TEXT
    return sha256(sha256(weights.encode()).digest() + b"".join(digests.get(name, b"") for name in text)).digest()


def has_valid_names(manifest: Manifest) -> bool:
    """Return whether all files are distinct data files inside the model's folder, on any system (clause WT-6)."""
    names = [file.name for file in manifest.files]
    if len({name.lower() for name in names}) < len(names):
        return False
    return all(_FILE_NAME.fullmatch(name) and not _WINDOWS_DEVICE.search(name) for name in names)

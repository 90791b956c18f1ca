"""List a hub model's files and weight metadata at one revision, and choose the files to download."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.disk import from_json
from dsdpmodels.files._embedding import module_files
from dsdpmodels.files._gguf.k_quants import K_QUANTS
from dsdpmodels.files._gguf.reader import parts_of
from dsdpmodels.files._tokenizer.loader import TEMPLATES
from dsdpmodels.files.dense import FAMILIES, IN_GGUF
from dsdpmodels.files.hf_weights import INDEX, SHARD, SINGLE_FILE

from .cache import BRANCH, HubName, cache_folder, has_size, pick_gguf
from .client import NOT_A_HUB_MESSAGE, PLAIN_NAME, Remote, UnexpectedResponse, with_retries

TEXT_FILES = (
    "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "chat_template.jinja",
    "chat_template.json", "generation_config.json", "config.json",
)  # fmt: skip
"""Tokenizer and configuration files. config.json is downloaded last, because its presence marks a complete model."""
QUANTISED = re.compile(r"(?:^|[-._/])(I?Q\d|B?F(?:16|32))[^/]*\.gguf$", re.IGNORECASE)
UNSAFE_PATH = re.compile(r"^/|[\\:]|(^|/)\.\.(/|$)")
"""Matches file names that could escape the model's folder on any operating system."""


@dataclass(frozen=True, slots=True)
class Listing:
    """The files and weight metadata of one revision, as returned by :func:`listing_of`."""

    commit: str
    sizes: Mapping[str, int]
    """File sizes in bytes; 0 if a mirror does not report the size."""
    architecture: str = ""
    """The architecture name in config.json; empty if unknown."""
    elements: Mapping[str, int] = field(default_factory=dict)
    """Number of weights by safetensors data type."""
    gguf_elements: int = 0
    """Number of weights in each .gguf model."""
    gguf_architecture: str = ""
    """The architecture name in a .gguf file; empty if unknown."""

    def weights(self, file: str) -> Mapping[str, int]:
        """Return the number of weights by type: estimated from the name for a .gguf file, else the whole model's."""
        if not file.endswith(".gguf"):
            return self.elements
        kind = QUANTISED.search(file)
        if kind is None or not self.gguf_elements:
            return {}
        named = kind[1].upper()
        usual = f"{named}_K" if f"{named}_K" in K_QUANTS else "Q8_0"
        return {"F16" if "F" in named else "Q4_0" if named.endswith("Q4") else usual: self.gguf_elements}


def plan_download(name: HubName, text_only: bool = False) -> tuple[Listing, list[str]]:
    """Return the newest revision's listing and the files to download from it (see `files_of`).

    Raises UnsupportedModel and the errors of `Remote`.
    """
    listing = pinned_listing(name)
    indexed = _indexed(name, listing) if INDEX in listing.sizes and not (name.file or text_only) else None
    return listing, files_of(name, listing.sizes, text_only, indexed)


def pinned_listing(name: HubName) -> Listing:
    """Like `listing_of`, but always with a commit. Some mirrors report it only in file responses."""
    listing = listing_of(name)
    if listing.commit == BRANCH and listing.sizes:
        return replace(listing, commit=Remote(name, next(iter(listing.sizes)), BRANCH).commit)
    return listing


def _indexed(name: HubName, listing: Listing) -> set[str]:
    """Return the files that the model's safetensors index lists."""
    cached = cache_folder(name) / "snapshots" / listing.commit / INDEX
    data = io.BytesIO(cached.read_bytes() if has_size(cached, listing.sizes[INDEX]) else b"")
    if not data.getvalue():
        Remote(name, INDEX, listing.commit, listing.sizes[INDEX]).require_commit().read_all(data, lambda place: None)
    try:
        return set(map(str, from_json(data.getvalue())["weight_map"].values()))
    except (ValueError, KeyError, TypeError, AttributeError):
        return set()


def listing_of(name: HubName) -> Listing:
    """Request the newest revision's listing from the hub. The hub client's exceptions propagate."""
    from huggingface_hub import HfApi, constants

    def request() -> Any:
        try:
            found = HfApi().model_info(name.repository, files_metadata=True, timeout=constants.HF_HUB_ETAG_TIMEOUT)
        except (json.JSONDecodeError, UnicodeDecodeError, KeyError, TypeError) as error:
            raise UnexpectedResponse(NOT_A_HUB_MESSAGE) from error
        if not PLAIN_NAME.fullmatch(found.sha or BRANCH):
            raise UnexpectedResponse(NOT_A_HUB_MESSAGE)
        return found

    info = with_retries(name, request)
    sizes = {file.rfilename: file.size or 0 for file in info.siblings or () if not UNSAFE_PATH.search(file.rfilename)}
    gguf = info.gguf or {}
    config = info.config or {}
    file = gguf.get("architecture")
    named = str((config.get("architectures") or [FAMILIES[file].architecture if file in IN_GGUF else ""])[0])
    quantization = config.get("quantization_config")
    if quantization and not (isinstance(quantization, Mapping) and quantization.get("quant_method") == "mxfp4"):
        named += ", quantised"
    elements = {} if info.safetensors is None else dict(info.safetensors.parameters)
    return Listing(info.sha or BRANCH, sizes, named, elements, int(gguf.get("total") or 0), str(file or ""))


def files_of(
    name: HubName, sizes: Mapping[str, int], text_only: bool = False, indexed: Collection[str] | None = None
) -> list[str]:
    """Return the files to download from a repository, weights first. Raises UnsupportedModel.

    :param indexed: the files that the index lists, or None to recognize the shards by name.
    """
    weights = [] if name.file else _weights(name, sizes, indexed)
    ggufs = [file for file in sizes if file.endswith(".gguf")]
    if name.file or (ggufs and not weights):
        parts = [part.as_posix() for part in parts_of(Path(pick_gguf(name, ggufs)))]
        missing = [part for part in parts if part not in sizes]
        if missing:
            raise UnsupportedModel(f"{name}: the repository has no {missing[0]}, which belongs to the model")
        return parts[:1] if text_only else parts[::-1]  # first shard last: its presence marks a complete model
    if "config.json" not in sizes or not weights:
        pickled = any(file.endswith((".bin", ".pt", ".pth")) for file in sizes)
        why = "only pickle files, which are never loaded" if pickled else "no weights in safetensors or GGUF"
        raise UnsupportedModel(f"{name}: the repository has {why}")
    if "tokenizer.json" not in sizes:
        raise UnsupportedModel(f"{name}: the repository has no tokenizer.json")
    templates = [file for file in sizes if file.startswith(f"{TEMPLATES}/") and file.endswith(".jinja")]
    weights += module_files(sizes)
    return [*([] if text_only else weights), *templates, *(file for file in TEXT_FILES if file in sizes)]


def _weights(name: HubName, sizes: Mapping[str, int], indexed: Collection[str] | None) -> list[str]:
    """Return the weight files, index first, so that an incomplete set of shards is never mistaken for the model."""
    found = sorted(file for file in sizes if file.endswith(".safetensors"))
    if INDEX not in sizes:
        return [SINGLE_FILE] if SINGLE_FILE in found else [file for file in found if "/" not in file]
    if indexed is None:
        return [INDEX, *(file for file in found if SHARD.fullmatch(file) and "/" not in file)]
    missing = sorted(set(indexed) - set(found))
    if indexed and not missing:
        return [INDEX, *sorted(indexed)]
    if SINGLE_FILE in found:
        return [SINGLE_FILE]  # the index is left over from the model that this one was derived from
    if not found:
        return []
    what = f"names {missing[0]!r}, which is not a safetensors file in this revision" if missing else "has no weight_map"
    raise UnsupportedModel(f"{name}: {INDEX} {what}")

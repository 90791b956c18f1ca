"""Find, share and download a model's image encoder, which is one of its companions (`files._companions`)."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.files import _companions, _peers
from dsdpmodels.files._companion_names import ENCODER, VISION_TENSOR, encoder_files_of
from dsdpmodels.files._digest_cache import read_record
from dsdpmodels.files._gguf.conversion_cache import read_metadata
from dsdpmodels.files._hub.cache import Q4, is_intact, parse_name
from dsdpmodels.files._hub.client import Remote, RemoteFile
from dsdpmodels.files._hub.download import hub_errors
from dsdpmodels.files._hub.listing import plan_download
from dsdpmodels.files._store import PART_OF, companion_path, part_path
from dsdpmodels.files._unsupported import text_fields
from dsdpmodels.files.gguf_files import Progress
from dsdpmodels.files.hf_weights import weight_files
from dsdpmodels.files.models_store import ModelFiles, quiet
from dsdpmodels.files.safetensors_files import tensor_types

from ._base import GPU_BUFFER_BYTES
from ._config import Family, family_of, processor_settings, projector_fields


class EncoderFiles(NamedTuple):
    weights: Path
    """An mmproj file, or a folder with safetensors files."""
    settings: Path | None = None
    """The folder with config.json and the processor's settings; None for an mmproj file."""

    def loaded_bytes(self) -> int:
        """Return the size of the weights in memory. PyTorch widens them to float32."""
        if self.settings is None:
            return self.weights.stat().st_size
        tensors = (item for path in weight_files(self.weights) for item in tensor_types(path).items())
        return 4 * sum(count for name, (_, count) in tensors if VISION_TENSOR.match(name))


def has_tower(files: ModelFiles) -> bool:
    """Return whether a model's own weights include an image encoder."""
    return bool(read_record(files.directory / "config.json").get("vision_config"))


def image_family(files: ModelFiles) -> Family | None:
    """Return the family of a model that has an encoder or may have a projector, or else None."""
    if files.path is None:
        return None
    if not _companions.gguf_of(files) and not has_tower(files) and any(files.path.glob("*.safetensors")):
        return None
    return family_of(files.path)


def find_encoder(files: ModelFiles) -> EncoderFiles | None:
    """Return a model's encoder if all of it is on this machine."""
    if (family := image_family(files)) is None:
        return None
    download = companion_path(ENCODER, files.name)
    if has_tower(files):
        settings = next(filter(processor_settings, (files.directory, download)), None)
        if settings and _has_weights(files):
            return EncoderFiles(files.directory, settings)
        return EncoderFiles(download, download) if _companions.local_folder(ENCODER, files) else None
    hidden = text_fields(read_record(files.directory / "config.json")).get("hidden_size")
    for path in _companions.local_ggufs(ENCODER, files):
        with suppress(OSError, ValueError, struct.error, UnsupportedModel):
            fields = projector_fields(path)
            if (fields.get("projector_type"), fields.get("projection_dim")) == (family.projector, hidden):
                return EncoderFiles(path)
    return None


def encoder_gpu_bytes(files: ModelFiles) -> int:
    """Return the GPU memory that a model's encoder takes once it runs, or 0 if it is not on this machine."""
    found = find_encoder(files)
    return found.loaded_bytes() + GPU_BUFFER_BYTES if found else 0


def shared_encoder(files: ModelFiles) -> dict[str, Path]:
    """Return an encoder's files by their names in a manifest, or {} unless whole files are here."""
    found = find_encoder(files)
    if found is None or (found.settings and not _has_weights(files)):
        return {}
    return _companions.shared_files(ENCODER, files, found.weights, found.settings)


def is_download(files: ModelFiles) -> bool:
    """Return whether a model came from the hub or from peers, which may then have its encoder."""
    name = files.name.removesuffix(Q4)
    return parse_name(name) is not None or (files.gguf or files.directory).is_relative_to(part_path(name))


def fetch_from_peers(files: ModelFiles, progress: Progress = quiet) -> None:
    """Download a missing encoder if a peer shares it. Raises ModelError, UnsupportedModel and OSError."""
    if image_family(files) and not find_encoder(files) and (remotes := _companions.on_peers(ENCODER, files, progress)):
        with suppress(_peers.SourceFailed):
            _download(files, remotes, progress)


def fetch_from_hub(files: ModelFiles) -> None:
    """Download a missing encoder if the model's repository has one. Raises ModelError and UnsupportedModel."""
    hub = parse_name(files.name.removesuffix(Q4))
    if hub is None or find_encoder(files):
        return
    with hub_errors(hub, companion_path(ENCODER, str(hub))):
        listing, model = plan_download(hub)
        extra = encoder_files_of(model[-1], listing.sizes)
        if not extra or has_tower(files) == model[-1].endswith(".gguf"):
            return
        names = {file: file for file in model + extra} if has_tower(files) else {extra[0]: ENCODER.file}
        remotes = {names[x]: Remote(hub, x, listing.commit, listing.sizes[x]).require_commit() for x in names}
        _download(files, remotes, quiet)


def _download(files: ModelFiles, remotes: Mapping[str, RemoteFile], progress: Progress) -> None:
    name = files.name.removesuffix(Q4)
    held = read_metadata(files.directory).get("held", {})
    if any(remotes[file].etag != held[file]["etag"] for file in held.keys() & remotes.keys()):
        raise ModelError(f"{name} has changed at its source: run `dsdp rm {name}`, then download it again")
    _companions.download(ENCODER, files, remotes, progress, tensors=not _has_weights(files))


def _has_weights(files: ModelFiles) -> bool:
    return PART_OF not in read_metadata(files.directory) and is_intact(files.directory)

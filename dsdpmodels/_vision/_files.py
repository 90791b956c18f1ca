"""Find, share and download a model's image encoder.

`dsdp pull` stores it with the model. Any other download goes into a folder of its own in the data directory, which has
the format of `hub_layers`: either the whole projector, or sparse weight files with only the vision tensors.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.files import _peers
from dsdpmodels.files._digest_cache import read_record
from dsdpmodels.files._encoder_names import ENCODER_SUFFIX, PROCESSOR_FILES, PROJECTOR, VISION_TENSOR, encoder_files_of
from dsdpmodels.files._gguf.conversion_cache import FORMAT, build_folder, read_metadata
from dsdpmodels.files._hub import partial_download as hub_layers
from dsdpmodels.files._hub.cache import Q4, is_intact, parse_name
from dsdpmodels.files._hub.client import Remote, RemoteFile
from dsdpmodels.files._hub.download import hub_errors
from dsdpmodels.files._hub.listing import plan_download
from dsdpmodels.files._store import ENCODER_OF, PART_OF, encoder_path, part_path, path_of, projectors_of
from dsdpmodels.files._unsupported import text_fields
from dsdpmodels.files.gguf_files import Progress
from dsdpmodels.files.hf_weights import INDEX, weight_files
from dsdpmodels.files.models_store import ModelFiles, quiet
from dsdpmodels.files.safetensors_files import tensor_places, tensor_types
from dsdpmodels.files.scratch import check_space, silent

from ._base import GPU_BUFFER_BYTES
from ._config import Family, family_of, processor_settings, projector_fields

SETTINGS_FILES = ("config.json", INDEX, *PROCESSOR_FILES)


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
    if files.path is None or (not _gguf_of(files) and not has_tower(files) and any(files.path.glob("*.safetensors"))):
        return None
    return family_of(files.path)


def find_encoder(files: ModelFiles) -> EncoderFiles | None:
    """Return a model's encoder if all of it is on this machine."""
    if (family := image_family(files)) is None:
        return None
    name = files.name.removesuffix(Q4)
    download = encoder_path(name)
    if has_tower(files):
        settings = next(filter(processor_settings, (files.directory, download)), None)
        if settings and _has_weights(files):
            return EncoderFiles(files.directory, settings)
        return EncoderFiles(download, download) if read_metadata(download) and not _missing(download) else None
    hidden = text_fields(read_record(files.directory / "config.json")).get("hidden_size")
    gguf = _gguf_of(files)
    for path in [*(projectors_of(name, gguf) if gguf else ()), download / PROJECTOR]:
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
    if found and found.settings is None:
        return {"config.json": files.directory / "config.json", PROJECTOR: found.weights}
    if not (found and found.settings and _has_weights(files)):
        return {}
    settings = {name: found.settings / name for name in SETTINGS_FILES if (found.settings / name).is_file()}
    return settings | {path.relative_to(found.weights).as_posix(): path for path in weight_files(found.weights)}


def is_download(files: ModelFiles) -> bool:
    """Return whether a model came from the hub or from peers, which may then have its encoder."""
    name = files.name.removesuffix(Q4)
    return parse_name(name) is not None or (files.gguf or files.directory).is_relative_to(part_path(name))


def fetch_from_peers(files: ModelFiles, progress: Progress = quiet) -> None:
    """Download a missing encoder if a peer shares it. Raises ModelError, UnsupportedModel and OSError."""
    name = files.name.removesuffix(Q4) + ENCODER_SUFFIX
    needed = image_family(files) and len(name.encode()) <= 128 and not find_encoder(files)
    if needed and (found := _peers.find_model(name, progress)):
        with suppress(_peers.SourceFailed):
            _download(files, found[1], progress)


def fetch_from_hub(files: ModelFiles) -> None:
    """Download a missing encoder if the model's repository has one. Raises ModelError and UnsupportedModel."""
    hub = parse_name(files.name.removesuffix(Q4))
    if hub is None or find_encoder(files):
        return
    with hub_errors(hub, encoder_path(str(hub))):
        listing, model = plan_download(hub)
        extra = encoder_files_of(model[-1], listing.sizes)
        if not extra or has_tower(files) == model[-1].endswith(".gguf"):
            return
        names = {file: file for file in model + extra} if has_tower(files) else {extra[0]: PROJECTOR}
        remotes = {names[x]: Remote(hub, x, listing.commit, listing.sizes[x]).require_commit() for x in names}
        _download(files, remotes, quiet)


def _download(files: ModelFiles, remotes: Mapping[str, RemoteFile], progress: Progress) -> None:
    name = files.name.removesuffix(Q4)
    what = f"the image encoder of {name}"
    folder = encoder_path(name)
    wanted = {x: remotes[x] for x in remotes if x in (*SETTINGS_FILES, PROJECTOR) or x.endswith(".safetensors")}
    etags = {file: remote.etag for file, remote in wanted.items()}
    held = read_metadata(files.directory).get("held", {})
    if any(etags.get(file, entry["etag"]) != entry["etag"] for file, entry in held.items()):
        raise ModelError(f"{name} has changed at its source: run `dsdp rm {name}`, then download it again")

    def fill(work: Path) -> dict[str, Any]:
        check_space(what, wanted[PROJECTOR].known_size() if PROJECTOR in wanted else 0, work)
        headers = hub_layers.download_headers(wanted, work, progress)
        return {"format": FORMAT, ENCODER_OF: name, "etags": etags, "held": headers}

    with hub_layers.folder_lock(folder):
        if read_metadata(folder).get("etags") != etags:
            build_folder(folder, fill)
        if not _has_weights(files):
            hub_layers.fetch_ranges(folder, _missing(folder), wanted.__getitem__, what, progress, silent)


def _gguf_of(files: ModelFiles) -> Path | None:
    """Return a model's GGUF file. Clients know only its converted folder, which identical files share."""
    if files.gguf or not (source := read_metadata(files.directory).get("gguf")):
        return files.gguf
    with suppress(ModelError):
        source = path_of(files.name.removesuffix(Q4)) or source
    return Path(source)


def _has_weights(files: ModelFiles) -> bool:
    return PART_OF not in read_metadata(files.directory) and is_intact(files.directory)


def _missing(folder: Path) -> dict[str, list[hub_layers.Span]]:
    """Return the byte ranges of vision tensors that a download still lacks, by file."""
    needed = [
        (file, [span for name, span in tensor_places(folder / file).items() if VISION_TENSOR.match(name)])
        for file in read_metadata(folder)["held"]
    ]
    return hub_layers.missing_ranges(folder, needed)

"""A model of the hub before its download: as much of it as an engine needs to say whether it will serve it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from dsdpmodels.base import UnsupportedModel

from ._hub_requests import Remote
from .converted import set_mark
from .gguf_files import Progress, describe
from .hub import read_head
from .hub_cache import HubName, cache_folder
from .hub_listing import Listing
from .models_store import ModelFiles, judged, quiet
from .scratch import scratch


@contextmanager
def previewed(name: HubName, file: str, listing: Listing, progress: Progress = quiet) -> Iterator[ModelFiles]:
    """The model without its weights, for as long as the block takes. Raises UnsupportedModel, and as `Remote`.

    :param file: its config.json, which then comes alone; or its first GGUF file, whose keys give the tokenizer too.
    """
    with scratch(cache_folder(name).parent) as work:
        try:
            yield _filled(work, name, file, listing, progress)
        except UnsupportedModel as error:  # the user has never heard of this folder
            raise UnsupportedModel(str(error).replace(str(work), name.repository)) from error


def _filled(work: Path, name: HubName, file: str, listing: Listing, progress: Progress) -> ModelFiles:
    if file.endswith(".gguf"):
        gguf = read_head(name, file, listing, work, progress)
        describe(gguf, work)
        whole = int(gguf.fields.get("split.count", 0)) <= 1
        set_mark(work, {"contents": dict(gguf.contents if whole else listing.weights(file))})
        files = judged(ModelFiles("gguf", str(name), work, gguf=gguf.path), gguf.refusal)
    else:
        with (work / file).open("w+b") as out:
            Remote(name, file, listing.commit, listing.sizes[file]).read_all(out, lambda place: None)
        files = judged(ModelFiles("hf", str(name), work))
    return replace(files, refusal=files.refusal.replace(str(work), name.repository))

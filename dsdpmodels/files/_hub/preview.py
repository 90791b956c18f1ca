"""Download just enough of a hub model for an engine to decide whether it supports the model."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._embedding import EmbeddingOnly
from dsdpmodels.files._gguf.conversion_cache import write_metadata
from dsdpmodels.files._heads import HeadOnly, head_file
from dsdpmodels.files.gguf_files import Progress, describe
from dsdpmodels.files.models_store import ModelFiles, quiet
from dsdpmodels.files.models_store import judged as with_engine_support
from dsdpmodels.files.scratch import scratch

from .cache import HubName, cache_folder
from .client import Remote
from .download import read_head
from .listing import Listing


@contextmanager
def previewed(name: HubName, file: str, listing: Listing, progress: Progress = quiet) -> Iterator[ModelFiles]:
    """Yield a temporary copy of a model without its weights. Raises UnsupportedModel and the errors of `Remote`.

    :param file: config.json, which is then the only download; or the first GGUF file, whose header has the tokenizer.
    """
    with scratch(cache_folder(name).parent) as work:
        try:
            yield _download_preview(work, name, file, listing, progress)
        except (EmbeddingOnly, HeadOnly):
            raise
        except UnsupportedModel as error:  # the temporary path means nothing to the user
            raise UnsupportedModel(str(error).replace(str(work), name.repository)) from error


def _download_preview(work: Path, name: HubName, file: str, listing: Listing, progress: Progress) -> ModelFiles:
    """Download the header or config.json into `work`, and record whether the built-in engine can run it."""
    if file.endswith(".gguf"):
        gguf = read_head(name, file, listing, work, progress)
        describe(gguf, work)
        single_file = int(gguf.fields.get("split.count", 0)) <= 1
        write_metadata(work, {"contents": dict(gguf.contents if single_file else listing.weights(file))})
        files = with_engine_support(ModelFiles("gguf", str(name), work, gguf=gguf.path), gguf.refusal)
    else:
        with (work / file).open("w+b") as out:
            Remote(name, file, listing.commit, listing.sizes[file]).read_all(out, lambda offset: None)
        if head := head_file(work):
            raise HeadOnly(name, head)
        files = with_engine_support(ModelFiles("hf", str(name), work))
    return replace(files, refusal=files.refusal.replace(str(work), name.repository))

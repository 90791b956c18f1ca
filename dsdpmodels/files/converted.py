"""What the data directory keeps of a .gguf file: configuration and tokenizer at once, bfloat16 weights when the own
engine asks for them.

A folder is either there whole or not at all: it is built in a temporary one beside its place and renamed into it.
"""

from __future__ import annotations

import hashlib
import logging
import re
import shutil
from collections.abc import Callable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from dsdpmodels.base import UnsupportedModel
from dsdpsystem._files import changed, replace

from .gguf_files import GgufFile, Progress, describe, write_safetensors
from .gguf_reader import parts_of, read_gguf
from .known import Seen, note, noted
from .scratch import scratch

FORMAT = 3  # of a folder made from a GGUF file; raise it when the conversion changes
PULLED = (1, 2, FORMAT)  # formats in which a pulled model is as it would be made today
JUDGED = 4
"""Version of the rules that derive refusals and stop tokens from a file's keys. Raise it when they change."""
MARK = "dsdp-model.json"
WEIGHTS = "model.safetensors"
BLOB = re.compile("(?:sha256-)?([0-9a-f]{64})")
"""Files that are called by their digest: in the Hugging Face cache, and Ollama's."""
KNOWN = "gguf-files.json"
"""In the folder of models: SHA-256 of files that were read before."""
LONG = 4_000_000_000
log = logging.getLogger("dsdp.models")


def mark_of(directory: Path) -> dict[str, Any]:
    """What the folder says about itself; empty where it is not whole."""
    return noted(directory / MARK)


def set_mark(directory: Path, mark: Mapping[str, Any]) -> None:
    """Have the folder say this about itself."""
    note(directory / MARK, mark)


def is_pulled(directory: Path, sha256: str) -> bool:
    """Whether the pulled model with this digest lies there, weights included."""
    mark = mark_of(directory)
    return mark.get("format") in PULLED and mark.get("gguf_sha256") == sha256


def build(target: Path, sha256: str, write: Callable[[Path], None]) -> None:
    """Make `target`, which is known by this digest, with `write(folder)`. Its weights are there at once."""

    def fill(work: Path) -> dict[str, Any]:
        write(work)
        return {"format": FORMAT, "gguf_sha256": sha256}

    place(target, fill)


def open_gguf(gguf: Path, models: Path) -> tuple[Path, str]:
    """The folder of a user's file, made where it is missing or of an older format, and why the own engine refuses the
    model (empty: it does not).

    Raises UnsupportedModel.
    """
    seen = {part: Seen(models / KNOWN, [part]) for part in parts_of(gguf) if part.is_file()}
    digests = _digests(gguf, {part: _named(part) or seen[part].recall() for part in seen})
    digest = _joint(digests)
    target = models / f"gguf-{digest[:16]}"
    mark = mark_of(target)
    if mark.get("format") != FORMAT or mark.get("gguf_sha256") != digest or mark.get("judged") != JUDGED:

        def fill(work: Path) -> dict[str, Any]:
            file = GgufFile(gguf)
            describe(file, work)
            if mark.get("gguf_sha256") == digest and not file.refusal and (target / WEIGHTS).is_file():
                replace(target / WEIGHTS, work / WEIGHTS)  # an older format converted them as this one does
            return {
                "format": FORMAT, "gguf_sha256": digest, "refusal": file.refusal, "gguf": str(gguf.absolute()),
                "contents": dict(file.contents.most_common()), "judged": JUDGED,
            }  # fmt: skip

        place(target, fill)
    elif mark.get("gguf") != str(gguf.absolute()):
        set_mark(target, mark | {"gguf": str(gguf.absolute())})  # the file was moved
    for part, digest in digests.items():
        if not _named(part):
            seen[part].keep(digest)
    return target, str(mark_of(target).get("refusal", ""))


Header = tuple[Mapping[str, Any], Mapping[str, tuple[str, tuple[int, ...]]]]


def header_of(gguf: Path) -> Header:
    """Of a GGUF file that was located: its keys without the long lists of its tokenizer, and by name the type and shape
    of each tensor.
    """
    return _header(gguf, changed(gguf))


@lru_cache(maxsize=4)
def _header(gguf: Path, version: int) -> Header:
    """Several steps of a start ask for it, and each would have to read through the vocabulary."""
    fields, tensors, _ = read_gguf(gguf)
    long = {key for key, value in fields.items() if key.startswith("tokenizer.") and isinstance(value, list)}
    kinds = {name: (tensor.tensor_type.name, tensor.shape) for name, tensor in tensors.items()}
    return {key: value for key, value in fields.items() if key not in long}, kinds


def describe_into(file: GgufFile, target: Path, name: str) -> Path:
    """A folder with the tokenizer of a model whose weights are elsewhere; returns `target`."""

    def fill(work: Path) -> dict[str, Any]:
        describe(file, work)
        return {"format": FORMAT, "text_of": name}

    place(target, fill)
    return target


def is_described(target: Path, name: str) -> bool:
    """Whether `describe_into` has made the folder."""
    return mark_of(target) == {"format": FORMAT, "text_of": name}


def add_weights(directory: Path, progress: Progress = lambda stage, done, total: None) -> bool:
    """Convert the weights of a folder that `open_gguf` made, if they are missing. False: it is no such folder.

    Raises UnsupportedModel where the file has gone or cannot be converted.
    """
    mark = mark_of(directory)
    if (directory / WEIGHTS).is_file() or not mark.get("gguf"):
        return (directory / WEIGHTS).is_file()
    gguf = Path(mark["gguf"])
    if not gguf.is_file() or _joint(_digests(gguf, {})) != mark.get("gguf_sha256"):
        raise UnsupportedModel(f"{directory}: its weights are in {gguf}, which has gone or changed; name the .gguf")
    file = GgufFile(gguf)
    if file.refusal:
        raise UnsupportedModel(f"{gguf}: {file.refusal}")
    weights = file.weights(progress)
    with scratch(directory) as work:
        write_safetensors(work / WEIGHTS, weights)
        replace(work / WEIGHTS, directory / WEIGHTS)
    return True


def place(target: Path, fill: Callable[[Path], dict[str, Any]]) -> None:
    """Build a folder with `fill(work)`, which returns its mark, and put it in the place of whatever is there."""
    with scratch(target.parent) as work:
        mark = fill(work)
        set_mark(work, mark)
        if target.exists() and mark_of(target) != mark:
            shutil.rmtree(target)  # an older format
        try:
            replace(work, target)
        except OSError:
            if mark_of(target) != mark:  # otherwise another process was faster: its copy is as good
                raise


def sha256_of(path: Path) -> str:
    """Hex."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def known_sha256(path: Path, models: Path) -> str:
    """`sha256_of` a file, which is read once for as long as it stays as it is."""
    seen = Seen(models / KNOWN, [path])
    digest = _named(path) or seen.recall() or sha256_of(path)
    seen.keep(digest)
    return digest


def _digests(gguf: Path, known: Mapping[Path, str]) -> dict[Path, str]:
    """`sha256_of` all files of a model; `known`: of those that were read before."""
    found = {part: known.get(part, "") for part in parts_of(gguf) if part.is_file()}
    size = sum(part.stat().st_size for part, digest in found.items() if not digest)
    if size >= LONG:
        log.warning("%s: its %.0f GB are read once, to know the file again", gguf.name, size / 1e9)
    return {part: digest or sha256_of(part) for part, digest in found.items()}


def _named(gguf: Path) -> str:
    """The digest of a file that is called by it; else empty."""
    named = BLOB.fullmatch(gguf.resolve().name)
    return named[1] if named else ""


def _joint(digests: Mapping[Path, str]) -> str:
    """One digest for a model in one file or several."""
    found = list(digests.values())
    return found[0] if len(found) == 1 else hashlib.sha256("".join(found).encode()).hexdigest()

"""The names under which this machine serves the user's own model files.

Nodes call such a model by the name of its file or folder, and `dsdp models` lists it by its path. Both work everywhere
on this machine. A client finds the tokenizer by that name and the digest of its vocabulary, wherever the folder is.

Built-in names (`PULLABLE`), hub names and the test model tm-1 need no record. The suffix `Q4` names a model's four-bit
copy, which has the same tokenizer.
"""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from pathlib import Path

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.disk import replace_file

from ._gguf.conversion_cache import read_record
from ._hub.cache import parse_name
from ._model_name import ModelName
from ._store import own_models, part_path, path_of, recorded_folder
from .models_store import PULLABLE, Q4, ModelError, ModelFiles, home
from .ollama_models import PREFIX, ollama_file


def remember(name: str, digest: bytes, files: ModelFiles) -> None:
    """Record the folder of the model served as `name`, with vocabulary digest `digest`. Write errors are ignored."""
    base_name = name.removesuffix(Q4)
    if files.path is None or base_name in PULLABLE or parse_name(base_name) is not None:
        return  # every machine can resolve these names
    if (files.gguf or files.path).is_relative_to(part_path(base_name)):
        return  # A copy from peers is stored under its name.
    record = _record_path(name, digest)
    source = {"gguf": str(files.gguf.absolute())} if files.gguf else {}
    text = json.dumps({"name": name, "path": str(files.path.absolute()), **source}) + "\n"
    with suppress(OSError):
        record.parent.mkdir(parents=True, exist_ok=True)
        for old in record.parent.glob("*.json"):
            if recorded_folder(old) is None:
                old.unlink(missing_ok=True)
        if not record.is_file() or record.read_text("utf-8") != text:
            replace_file(record, text.encode(), 0o644)


def recall(name: str, digest: bytes) -> ModelFiles | None:
    """Return the files with that model's tokenizer, or None if this machine never served it or they are gone."""
    folder = recorded_folder(_record_path(name, digest)) or recorded_folder(_record_path(name.removesuffix(Q4), digest))
    return None if folder is None else ModelFiles("hf", name, folder)


def has_tokenizer(name: str) -> bool:
    """Return whether a client on this machine can find or fetch the tokenizer of another node's model by its name."""
    base_name = name.removesuffix(Q4)
    if base_name in PULLABLE or parse_name(base_name) is not None or base_name.startswith("tm-1"):
        return True
    if part_path(base_name).exists():
        return True
    if base_name.startswith(PREFIX):
        with suppress(ModelError, UnsupportedModel, OSError):
            return ollama_file(base_name.removeprefix(PREFIX)).is_file()
    records = (home() / "models").glob("served/*.json")
    return any(
        read_record(record).get("name") in (base_name, base_name + Q4) and recorded_folder(record) for record in records
    )


def alias(model: str) -> str:
    """Return the served name for a path in :func:`own_models`, and any other text unchanged.

    The text may be untrusted, so it is only compared. Raises ModelError if other files have the same name.
    """
    parsed = ModelName.parse(model)
    models = own_models()
    name = models.get(model.removesuffix(Q4)) or models.get(parsed.base)
    return name + Q4 * parsed.q4 if name and path_of(name) else model


def _record_path(name: str, digest: bytes) -> Path:
    return home() / "models" / "served" / f"{hashlib.sha256(digest + name.encode()).hexdigest()[:24]}.json"

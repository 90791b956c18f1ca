"""The names under which this machine serves the user's own model files.

Nodes call such a model by the name of its file or folder, and `dsdp models` lists it by its path. Both work everywhere
on this machine. A client finds the tokenizer by that name and the digest of its vocabulary, wherever the folder is.
"""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from pathlib import Path

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.disk import replace_file

from .converted import MARK, mark_of, noted
from .hub_cache import parse_name
from .models_store import PULLABLE, Q4, ModelError, ModelFiles, home
from .ollama_models import PREFIX, ollama_file


def remember(name: str, digest: bytes, files: ModelFiles) -> None:
    """`name`: as others see it; `digest`: of its vocabulary. A disk that takes nothing is no fault."""
    whole = name.removesuffix(Q4)
    if files.path is None or whole in PULLABLE or parse_name(whole) is not None:
        return  # those are known everywhere
    note = _note(name, digest)
    text = json.dumps({"name": name, "path": str(files.path.absolute())}) + "\n"
    with suppress(OSError):
        note.parent.mkdir(parents=True, exist_ok=True)
        for old in note.parent.glob("*.json"):
            if _folder(old) is None:
                old.unlink(missing_ok=True)
        if not note.is_file() or note.read_text("utf-8") != text:
            replace_file(note, text.encode(), 0o644)


def recall(name: str, digest: bytes) -> ModelFiles | None:
    """Files with the tokenizer of that model; None: this machine has not served it, or they are gone."""
    folder = _folder(_note(name, digest)) or _folder(_note(name.removesuffix(Q4), digest))
    return None if folder is None else ModelFiles("hf", name, folder)


def has_tokenizer(name: str) -> bool:
    """Return whether a client on this machine can find or fetch the tokenizer of another node's model by its name."""
    whole = name.removesuffix(Q4)
    if whole in PULLABLE or parse_name(whole) is not None or whole.startswith("tm-1"):
        return True
    if whole.startswith(PREFIX):
        with suppress(ModelError, UnsupportedModel, OSError):
            return ollama_file(whole.removeprefix(PREFIX)).is_file()
    notes = (home() / "models").glob("served/*.json")
    return any(noted(note).get("name") in (whole, whole + Q4) and _folder(note) for note in notes)


def served_name(model: str) -> str:
    """Return the name under which a model that `dsdp models` lists is served."""
    path = Path(model.removesuffix(Q4))
    if not path.is_absolute():
        return model
    return (path.resolve().name if path.is_dir() else path.stem) + Q4 * model.endswith(Q4)


def own_models() -> dict[str, str]:
    """Return the served name of each file or folder of the user's that was served or converted here, by its path."""
    models = home() / "models"
    marks = [mark_of(mark.parent) for mark in models.glob(f"*/{MARK}")]
    paths = [str(mark.get("gguf") or mark.get("packed_of") or "").removesuffix(Q4) for mark in marks]
    paths += [str(mark_of(folder).get("gguf") or folder) for folder in map(_folder, models.glob("served/*")) if folder]
    return {path: served_name(path) for path in sorted(paths) if Path(path).is_absolute() and Path(path).exists()}


def path_of(name: str) -> Path | None:
    """Return the one of :func:`own_models` that is served as `name`, or None. Raises ModelError if several are."""
    paths = [path for path, served in own_models().items() if served == name]
    if len(paths) > 1:
        raise ModelError(f"{' and '.join(paths)} are both served as {name!r}; rename one of them")
    return Path(paths[0]) if paths else None


def alias(model: str) -> str:
    """Return the served name for a path in :func:`own_models`, and any other text unchanged.

    The text may be a stranger's: it is only compared. Raises ModelError if other files have the same name.
    """
    name = own_models().get(model.removesuffix(Q4))
    return name + Q4 * model.endswith(Q4) if name and path_of(name) else model


def _folder(note: Path) -> Path | None:
    """With a tokenizer; None: it is gone."""
    try:
        path = Path(json.loads(note.read_text("utf-8"))["path"])
    except (OSError, ValueError, KeyError, TypeError):
        return None
    return path if (path / "tokenizer.json").is_file() else None


def _note(name: str, digest: bytes) -> Path:
    return home() / "models" / "served" / f"{hashlib.sha256(digest + name.encode()).hexdigest()[:24]}.json"

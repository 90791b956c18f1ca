"""The user's own model files that this machine has served or converted, and the names under which it serves them.

They are found through the data directory. Each converted model's folder has a metadata file (*mark*) that names its
source, and `served/` has a JSON note for each folder that was served. `Q4` is the name suffix of a four-bit copy.
"""

from __future__ import annotations

import json
from pathlib import Path

from dsdpmodels.base import ModelError
from dsdpmodels.disk import home

from .converted import MARK, mark_of
from .hub_cache import Q4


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
    folders = filter(None, map(recorded_folder, models.glob("served/*")))
    paths += [str(mark_of(folder).get("gguf") or folder) for folder in folders]
    return {path: served_name(path) for path in sorted(paths) if Path(path).is_absolute() and Path(path).exists()}


def path_of(name: str) -> Path | None:
    """Return the one of :func:`own_models` that is served as `name`, or None. Raises ModelError if several are."""
    paths = [path for path, served in own_models().items() if served == name]
    if len(paths) > 1:
        raise ModelError(f"{' and '.join(paths)} are both served as {name!r}; rename one of them")
    return Path(paths[0]) if paths else None


def recorded_folder(note: Path) -> Path | None:
    """Return the directory recorded in the JSON file `note`, or None if it is gone or has no tokenizer."""
    try:
        path = Path(json.loads(note.read_text("utf-8"))["path"])
    except (OSError, ValueError, KeyError, TypeError):
        return None
    return path if (path / "tokenizer.json").is_file() else None

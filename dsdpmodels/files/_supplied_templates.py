"""The chat templates that users supply with ``--chat-template``, in place of a model's own.

Whoever sends a request renders the template. So a node stores its template in the model store, where the commands and
Python clients of its machine find it too.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from dsdpmodels.disk import NoHome, home

from ._digest_cache import note, read_record
from ._model_name import ModelName
from ._store import served_name

FOLDER = "chat-templates"


class SuppliedTemplate(NamedTuple):
    """A node's replacement for one model's chat template."""

    model: str
    """A name or an absolute path. The template also applies to the model's four-bit copy."""
    source: str


def supplied_template(name: str) -> str:
    """Return the Jinja source that replaces the template of the model served as `name`, or "" if there is none."""
    for path in sorted((home() / "models" / FOLDER).glob("*.json")):
        record = read_record(path)
        model = served_name(ModelName.parse(str(record.get("model"))).base)
        if ModelName.parse(model).matches([ModelName.parse(name).base]):
            return str(record.get("source", ""))
    return ""


def template_of_node(node: Path) -> SuppliedTemplate | None:
    """Return what the node with this directory supplies, or None."""
    with suppress(NoHome, TypeError):  # A node without models needs no model store.
        return SuppliedTemplate(**read_record(_record_path(node)))
    return None


def set_template_of_node(node: Path, supplied: SuppliedTemplate | None) -> None:
    """Replace or withdraw what the node with this directory supplies. Raises OSError."""
    if supplied is not None:
        _record_path(node).parent.mkdir(parents=True, exist_ok=True)
        note(_record_path(node), supplied._asdict())
    elif template_of_node(node) is not None:
        _record_path(node).unlink()


def _record_path(node: Path) -> Path:
    return home() / "models" / FOLDER / f"{sha256(bytes(node)).hexdigest()[:16]}.json"

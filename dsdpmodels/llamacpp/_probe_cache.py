"""Cache startup measurements of large models in the data directory."""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING

from dsdpmodels.disk import NoHome, home, replace_file

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


def cached[T: "DataclassInstance"](key: str, kind: type[T], measure: Callable[[], T]) -> T:
    """Return the stored result for `key`. If there is none or it is damaged, call `measure` and store its result."""
    file = None
    with contextlib.suppress(NoHome, OSError, ValueError, TypeError):
        file = home() / "probes" / hashlib.sha256(key.encode()).hexdigest()[:32]
        return kind(**json.loads(file.read_bytes()))
    result = measure()
    if file is not None:
        with contextlib.suppress(OSError):  # the next start tries again
            file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(file, json.dumps(asdict(result)).encode(), 0o644)
    return result

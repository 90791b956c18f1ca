"""Let commands use the model cache of a service, which keeps it in its data directory (docs/guides/service.md)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from dsdpmodels.disk import NoHome, home
from dsdpsystem._files import inherit_owner_recursively
from reference_nodes.paths import make_directory, models_dir


@contextmanager
def service_cache() -> Iterator[None]:
    """Use ``$DSDP_HOME/huggingface`` if it exists, unless the environment names a cache.

    Enter this before importing huggingface_hub, which reads the environment once.
    """
    with ExitStack() as stack:
        with suppress(NoHome, OSError, ModuleNotFoundError):
            cache = home() / "huggingface"
            if Path(os.environ.get("HF_HOME", "")) == cache:
                make_directory(cache)  # This is the service. Commands must find its cache before the first download.
            if cache.is_dir():
                stack.callback(inherit_owner_recursively, cache)
                stack.callback(inherit_owner_recursively, models_dir(home()))
                if not os.environ.keys() & {"HF_HOME", "HF_HUB_CACHE"}:
                    # Setting HF_HOME instead would hide the user's login token.
                    os.environ["HF_HUB_CACHE"] = str(cache / "hub")
                    stack.callback(os.environ.pop, "HF_HUB_CACHE")
        yield

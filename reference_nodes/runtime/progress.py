"""Periodic progress messages for operations that take minutes, for terminals and logs."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

SECONDS = 15.0


@contextmanager
def still(what: str, say: Callable[[str], None], seconds: float = SECONDS) -> Iterator[None]:
    """Report every ``seconds`` that ``what`` is still running, and for how long. ``say`` runs in another thread."""
    over, begun = threading.Event(), time.monotonic()

    def tell() -> None:
        while not over.wait(seconds):
            say(f"still {what}, {time.monotonic() - begun:.0f} s so far")

    thread = threading.Thread(target=tell, name="dsdp-still", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()

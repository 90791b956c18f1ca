"""Runs a command's asynchronous part. What comes out is one exception, never a group of them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from reference_nodes.errors import first_fault

T = TypeVar("T")


def run_trio(function: Callable[..., Awaitable[T]], *args: object) -> T:
    """``trio.run``, with the first fault of a group raised in its place; Ctrl-C before any other."""
    try:
        return trio.run(function, *args)
    except BaseExceptionGroup as group:
        raise first_fault(group) from None

"""A node that runs in a thread of its own, beside whatever program has asked for it."""

from __future__ import annotations

import os
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import trio

from reference_nodes.errors import first_fault
from reference_nodes.node import NodeConfig, open_node
from reference_nodes.running import Node
from reference_nodes.text.catalogue import Catalogue


class NodeThread:
    """Runs until :meth:`close`, or until the program ends.

    :param configure: makes the node's configuration; runs in the thread.
    :param models: whose tokenizers are on this machine, besides those that are known by name.
    :param wait: seconds until a leader must have answered.

    Raises what ``configure`` and :func:`~reference_nodes.node.open_node` raise, and NoLeader.
    """

    def __init__(self, configure: Callable[[], Awaitable[NodeConfig]], models: tuple[str, ...], wait: float) -> None:
        self._configure, self._models, self._wait = configure, models, wait
        self._fault: BaseException | None = None
        self._ready = threading.Event()
        self._token: trio.lowlevel.TrioToken
        self._nursery: trio.Nursery
        self._end: trio.Event
        self.node: Node
        self.catalogue: Catalogue
        self._thread = threading.Thread(target=self._run, name="dsdp", daemon=True)
        self._thread.start()
        self._ready.wait()
        if self._fault is not None:
            self._thread.join()
            raise self._fault

    @property
    def alive(self) -> bool:
        """False too in a process that was forked off: threads stay behind."""
        return self._thread.is_alive()

    def model(self) -> str | None:
        """The target that was named; None: whichever is served. Call it in the node's thread.

        A name means that model, also where another one of its vocabulary is served. A path may be a mere tokenizer.
        """
        names = [name for name in self._models if not os.path.exists(os.path.expanduser(name))]
        return self.catalogue.chosen() or (names[0] if names and self.catalogue.offers() else None)

    def start(self, task: Callable[..., Awaitable[None]], *args: Any) -> None:
        """Start ``task`` beside the node. It must not raise."""
        trio.from_thread.run_sync(self._nursery.start_soon, task, *args, trio_token=self._token)

    def soon(self, function: Callable[[], object]) -> None:
        """Call it in the node's thread, unless that has ended."""
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(function)

    def close(self) -> None:
        """End the node in good order."""
        self.soon(self._end.set)
        self._thread.join()

    def _run(self) -> None:
        try:
            trio.run(self._live)
        except BaseException as error:
            self._fault = first_fault(error)
        finally:
            self._ready.set()

    async def _live(self) -> None:
        self._token, self._end = trio.lowlevel.current_trio_token(), trio.Event()
        async with open_node(await self._configure()) as self.node:
            self.catalogue = Catalogue(self.node)
            await self.catalogue.name(self._models)
            await self.node.leader_link(None, self._wait)
            async with trio.open_nursery() as self._nursery:
                self._ready.set()
                await self._end.wait()
                self._nursery.cancel_scope.cancel()

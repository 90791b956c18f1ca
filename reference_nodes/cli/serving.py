"""Run a node for ``dsdp up`` and ``dsdp serve``: handle signals, serve HTTP, and report links and failures."""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from dsdproto.registry import Role
from dsdpsystem._stdin import stdin_ended
from reference_nodes.cli.context import context_of, context_text
from reference_nodes.cli.engine_report import placement_text
from reference_nodes.cli.processes import LOADING_VARIABLE
from reference_nodes.cli.supervisor import NodeCrashed, report_restart, start_http
from reference_nodes.cli.url_files import stored_admin_url
from reference_nodes.display.progress import say
from reference_nodes.errors import first_fault
from reference_nodes.local.drain_files import DrainReport, requested_timeout, write_report
from reference_nodes.local.terminal_output import echo
from reference_nodes.polling import wait_for_file

if TYPE_CHECKING:
    from dsdproto.roles._external_verifier import ExternalVerifier
    from reference_nodes.http import HttpOptions, HttpSide
    from reference_nodes.network.link import Link
    from reference_nodes.node import Node, NodeConfig

FAILED = 70
"""Exit code after an internal error in the node."""
LOADING_INTERVAL_S = 30.0
"""Seconds between the ``loading`` events of a node that is still starting."""

Ready = Callable[["Node", "HttpSide | None"], None]
"""Callback for a node that has started, with its HTTP server's address and key if it runs one."""


def web_ui_url(server: HttpSide, as_json: bool, unattended: bool) -> str:
    """Return the URL to print. It has the admin key only for a terminal or ``--json``, since other output is a log."""
    return server.page if (as_json or sys.stdout.isatty()) and not unattended else server.address


def json_ready(node: Node, side: HttpSide | None, **more: Any) -> None:
    """Print the ``ready`` event as a JSON line, with the URLs of the HTTP server. ``more`` adds or overrides fields."""
    from dsdproto.identity import node_id_text
    from reference_nodes.node import announced_hosts

    fields = {
        "event": "ready",
        "name": node.config.name,
        "node": node_id_text(node.node_id),
        "host": node.config.host,
        "port": node.port,
        "addresses": list(announced_hosts(node.config)),
        "mdns": node.announced,
        "pid": os.getpid(),
        "max_context": context_of(node),
        **({} if side is None else {"api": side.api, "page": side.page}),
    }
    json_line(**(fields | more))


async def serve(
    config: NodeConfig,
    http: HttpOptions | None,
    ready: Ready,
    *,
    command: str,
    as_json: bool,
    until_eof: bool = False,
    clients: bool = True,
    beside: Callable[[Node], Awaitable[None]] | None = None,
    opened: Callable[[Node], Awaitable[None]] | None = None,
    restarts: bool = False,
    restarted: bool = False,
    seats: ExternalVerifier | None = None,
) -> int:
    """Run a node until SIGINT, SIGTERM, `dsdp drain` or, with ``until_eof``, the end of stdin. Return the exit code.

    Sessions that other nodes can take over are handed off first (:mod:`reference_nodes.lifecycle.draining`).

    :param ready: called once the node is listening.
    :param command: the subcommand's name, for messages.
    :param clients: also report links to nodes that are only clients.
    :param beside: a background task that runs as long as the node.
    :param opened: awaited before the node serves HTTP and is reported as ready.
    :param restarts: raise :class:`NodeCrashed` if a ready node fails, unless it was asked to stop or was revoked.
    :param restarted: report that this start follows such a failure.
    :param seats: an external engine, in place of the verifier.

    Raises what :func:`reference_nodes.node.open_node` raises, and ConfigError from the HTTP server.
    """
    from dsdpmodels._engine_selection import is_installed
    from dsdpmodels.engines import LLAMA_CPP, TORCH
    from reference_nodes.draft_models.store import persist
    from reference_nodes.joining.node_addresses import save_addresses
    from reference_nodes.lifecycle.draining import SIGNALS, wait_for_shutdown
    from reference_nodes.local.pid_file import hold_pid_file
    from reference_nodes.node import open_node
    from reference_nodes.runtime.descriptors import raise_limit
    from reference_nodes.runtime.host import HostFailed
    from reference_nodes.trust import TrustError

    raise_limit()
    config = replace(config, encodes_images=is_installed(TORCH) or is_installed(LLAMA_CPP))
    failed = restartable = stopping = False
    running: list[Node] = []
    send_signal, stop_signals = trio.open_memory_channel[int](0)

    def node_to_stop() -> Node | None:
        nonlocal stopping
        stopping = True
        return running[0] if running else None

    @contextmanager
    def crashes() -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if restartable and not stopping and not isinstance(first_fault(error), TrustError):
                raise NodeCrashed from error
            raise

    async def end_on_signal() -> None:
        """Wait for a stop request, let the node hand off its sessions, then cancel everything."""
        await wait_for_shutdown(stop_signals, node_to_stop, say, store_report)
        logging.getLogger("dsdp.serve").info("leaving")
        nursery.cancel_scope.cancel()

    async def report_loading() -> None:
        """Let the parent process tell a slow start from a frozen one."""
        await trio.sleep(LOADING_INTERVAL_S)
        while not running:
            json_line(event="loading")
            await trio.sleep(LOADING_INTERVAL_S)

    def store_report(report: DrainReport, *stranded: str) -> None:
        if identity is not None and findable:
            write_report(identity.directory, report, *stranded)

    def store_url(side: HttpSide) -> None:
        if identity is not None and findable:
            stack.enter_context(stored_admin_url(identity.directory, side.page))

    with crashes(), trio.open_signal_receiver(*SIGNALS) as signals, ExitStack() as stack:
        identity = config.identity
        findable = identity is not None and stack.enter_context(hold_pid_file(identity.directory))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_pass_on_signals, signals, send_signal)
            if identity is not None and findable:
                nursery.start_soon(_pass_on_requests, identity.directory, send_signal)
            nursery.start_soon(end_on_signal)
            if until_eof:
                nursery.start_soon(_end_on_eof, nursery.cancel_scope)
            if as_json and LOADING_VARIABLE in os.environ:
                nursery.start_soon(report_loading)
            try:
                async with open_node(config, report_progress, seats=seats) as node:
                    running.append(node)
                    if config.encodes_images:
                        from reference_nodes.text.images.service import serve_encoding

                        serve_encoding(node)
                    if identity is not None:
                        nursery.start_soon(persist, node.host.machine, identity.directory)
                    if identity is not None and findable and node.address:
                        save_addresses(identity.directory, node.address, config.advertised)
                    if restarted:
                        nursery.start_soon(report_restart, node)
                    if opened is not None:
                        await opened(node)
                    side = None if http is None else await start_http(node, http, store_url)
                    ready(node, side)
                    restartable = restarts
                    if beside is not None:
                        nursery.start_soon(beside, node)
                    await _report_links(node, as_json, clients, http is not None)
            except HostFailed as error:
                if restartable and not stopping:
                    raise
                # The host has already logged the cause, with a traceback.
                say(f"dsdp {command}: stopping because of an internal error (a bug in dsdp): {error}")
                failed = True
                nursery.cancel_scope.cancel()
    return FAILED if failed else 0


def report_progress(text: str) -> None:
    """Report startup progress, which may take minutes. Use the log if INFO is on and stderr is not a terminal."""
    log = logging.getLogger("dsdp.serve")
    if log.isEnabledFor(logging.INFO) and not sys.stderr.isatty():
        log.info("%s", text)
    else:
        say(text)


async def _pass_on_signals(signals: AsyncIterator[int], send_signal: trio.MemorySendChannel[int]) -> None:
    async for number in signals:
        await send_signal.send(number)


async def _pass_on_requests(directory: Path, send_signal: trio.MemorySendChannel[int]) -> None:
    """Poll for `dsdp drain` requests and forward them like signals. The earliest deadline acts like Ctrl-C."""
    from reference_nodes.lifecycle.draining import REQUESTED
    from reference_nodes.local.pid_file import REQUEST, REQUEST_EVERY, take_request

    deadline = inf
    while trio.current_time() < deadline:
        with trio.move_on_at(deadline):
            await wait_for_file(directory / REQUEST, REQUEST_EVERY)
        timeout_s = requested_timeout(directory)
        if take_request(directory):
            deadline = min(deadline, trio.current_time() + timeout_s)
            await send_signal.send(REQUESTED)
    await send_signal.send(signal.SIGINT)


async def _end_on_eof(scope: trio.CancelScope) -> None:
    """Cancel the scope when stdin closes, which happens however the parent process exits."""
    await stdin_ended()
    scope.cancel()


async def _report_links(node: Node, as_json: bool, clients: bool, http: bool) -> None:
    """Print a line whenever a link opens or closes, or this node's models change. Runs until cancelled.

    With ``http``, also print the context length of each newly linked target, because API clients depend on it.
    """
    from reference_nodes.display.names import learn_name, machine_name

    known: dict[int, tuple[Link, str]] = {}
    models, context, placement = node.hello.models, context_of(node), placement_text(node)
    while True:
        if node.hello.models != models:
            models = node.hello.models
            names = [offer.name for offer in models]
            if as_json:
                json_line(event="serves", models=names, max_context=context_of(node))
            else:
                echo(f"serves   {', '.join(names) or 'no model'}")
                if context_of(node) not in (context, None):  # A split model now has all of its layers.
                    echo(f"context  {context_text(node)}")
                if placement_text(node) not in (placement, ""):
                    echo(f"placement {placement_text(node)}")
            context, placement = context_of(node), placement_text(node)
        live = {
            number: link
            for number, link in node.peers.links.items()
            if link.up and link.peer is not None and (clients or set(link.peer.roles) != {int(Role.CLIENT)})
        }
        for number in [number for number in known if number not in live]:
            _link_line("unlinked", *known.pop(number), as_json)
        new = [link for number, link in live.items() if number not in known]
        for link in new:
            await learn_name(node, link)
            known[link.number] = link, machine_name(node, link.peer_id)
            _link_line("linked", *known[link.number], as_json)
            for offer in link.peer.models if link.peer is not None and http and not as_json else ():
                if offer.role == Role.VERIFIER:
                    echo(f"context  {offer.max_context:,} tokens for {offer.name} on that node")
        if not new:  # Otherwise links may have changed during the name lookup.
            await node.peers.wait_for_change()


def _link_line(event: str, link: Link, machine: str, as_json: bool) -> None:
    from dsdproto.identity import node_id_text
    from reference_nodes.status import role_names

    peer = link.peer
    assert peer is not None
    names = role_names(peer.roles)
    models = [offer.name for offer in peer.models]
    if as_json:
        who = node_id_text(peer.node_id)
        json_line(event=event, node=who, roles=names, models=models, address=link.address, machine=machine)
    else:
        what = ": ".join(filter(None, (", ".join(names), ", ".join(models))))
        echo(f"{event:<8} {machine} at {link.address} ({what})")


def json_line(**fields: Any) -> None:
    echo(json.dumps(fields))

"""Catch common mistakes in ``dsdp run`` and ``dsdp chat`` on a terminal, before a request is sent."""

from __future__ import annotations

import argparse
import os
import sys
from contextlib import suppress
from pathlib import Path

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.files._hub.cache import ALIASES
from dsdpmodels.files._store import stored
from dsdpmodels.files.models_store import PULLABLE, Q4
from dsdpmodels.files.models_store import meant as match_model_name
from dsdpmodels.files.ollama_models import PREFIX, ollama_file
from dsdpsystem._processes import quoted
from reference_nodes._local.pid_file import NodeNotLocal, process_of
from reference_nodes.cli.network import client_config
from reference_nodes.cli.options import UsageError, home_of, was_given
from reference_nodes.node import open_node
from reference_nodes.paths import node_dir, node_names
from reference_nodes.sessions import NoLeader

DISCOVERY_TIMEOUT_S = 1.5
"""Time for multicast DNS to find a node whose address has changed."""


def reject_model_as_prompt(args: argparse.Namespace, prompt: str | None) -> None:
    """Raise :class:`UsageError` if the prompt is a model's name, as in ``ollama run MODEL``."""
    if not prompt or args.model or not (sys.stdin.isatty() and sys.stdout.isatty()):
        return
    if len(prompt.split()) == 1 and (model := _model_name(prompt)):
        raise UsageError(
            f"{prompt} is a model, but this argument is the prompt. "
            f"To chat with it, run `dsdp chat --model {quoted(model)}`"
        )


def _model_name(word: str) -> str | None:
    with suppress(ModelError, BackendError, OSError):
        known = [*PULLABLE, *ALIASES, *(model.name for model in stored())]
        if match_model_name(word.removesuffix(Q4), known) or (word.endswith(".gguf") and os.path.isfile(word)):
            return word
        if ollama_file(word.removeprefix(PREFIX)).is_file():
            return PREFIX + word.removeprefix(PREFIX)
    return None


async def require_running_node(args: argparse.Namespace) -> None:
    """Raise NoLeader early if no node runs here and nothing listens at any saved address.

    Scripts wait for the whole of ``--wait``, because they may have just started a node.
    """
    home = home_of(args)
    if args.peer or was_given(args, "wait") or not sys.stderr.isatty() or _runs_locally(home):
        return
    config, _ = await client_config(args)
    if not config.known:
        return
    async with open_node(config) as node:
        with suppress(NoLeader):
            await node.leader_link(None, DISCOVERY_TIMEOUT_S)
        if node.peers.all_down() and not _runs_locally(home):
            raise NoLeader("no node is running.", "Start one with `dsdp up`.")


def _runs_locally(home: Path) -> bool:
    try:
        return any(process_of(node_dir(home, name)) for name in node_names(home))
    except NodeNotLocal:
        return True

"""Catch common mistakes in ``dsdp run`` and ``dsdp chat``, before a request is sent."""

from __future__ import annotations

import argparse
import os
import re
import sys
from contextlib import suppress
from pathlib import Path

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.files._hub.cache import ALIASES
from dsdpmodels.files._model_name import ModelName
from dsdpmodels.files._store import served_name, stored
from dsdpmodels.files.models_store import PULLABLE
from dsdpmodels.files.ollama_models import PREFIX, ollama_file
from dsdpsystem._processes import quoted
from reference_nodes.cli.network import client_config
from reference_nodes.cli.options import home_of, was_given
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError
from reference_nodes.local.pid_file import NodeNotLocal, process_of
from reference_nodes.node import open_node
from reference_nodes.paths import node_dir, node_names
from reference_nodes.sessions import NoLeader

DISCOVERY_TIMEOUT_S = 1.5
"""Time for multicast DNS to find a node whose address has changed."""
_POPULAR_MODEL = re.compile(
    r"([\w.-]+/)*(llama|qwen|gemma|phi|mistral|deepseek|granite|smollm)[a-z-]*\d[\w.:-]*"
    r"|[a-z][\w.-]*:(latest|e?\d[\d.x]*b(-[\w-]+)?)",
    re.IGNORECASE,
)
"""Matches names of models that need not be on this machine: a family with a version, or an Ollama tag."""


def reject_model_as_prompt(args: argparse.Namespace, prompt: str | None) -> None:
    """Raise :class:`UsageError` if the prompt is a model's name, as in ``ollama run MODEL``. Only warn a script."""
    if not prompt or args.model or len(prompt.split()) != 1 or not (advice := _model_advice(prompt)):
        return
    text = f"{prompt} looks like a model, but this argument is the prompt. {advice}"
    if sys.stdin.isatty() and sys.stdout.isatty():
        raise UsageError(text)
    say(f"warning: {text}")


def _model_advice(word: str) -> str:
    """Return how to chat with the model of this name, or "" if the word is not a model's name."""
    name = ModelName.parse(word)
    chat = f"To chat with it, run `dsdp chat --model {quoted(word)}`"
    with suppress(ModelError, BackendError, OSError):
        known = [*PULLABLE, *ALIASES, *(each for model in stored() for each in (model.name, served_name(model.name)))]
        if ModelName.parse(name.base).candidates(known) or (word.endswith(".gguf") and os.path.isfile(word)):
            return chat
        if ollama_file(word.removeprefix(PREFIX)).is_file():
            return f"{name.pull_advice(in_ollama=True)} {chat}"
    return f"{name.pull_advice()} {chat}" if _POPULAR_MODEL.fullmatch(word.removeprefix(PREFIX)) else ""


async def require_running_node(args: argparse.Namespace) -> None:
    """Raise NoLeader early if no node runs here and nothing listens at any saved address.

    Scripts wait for the whole of ``--wait``, because they may have just started a node.
    """
    home = home_of(args)
    if args.peer or was_given(args, "wait") or not sys.stderr.isatty() or runs_locally(home):
        return
    config, _ = await client_config(args)
    if not config.known:
        return
    async with open_node(config) as node:
        with suppress(NoLeader):
            await node.leader_link(None, DISCOVERY_TIMEOUT_S)
        if node.peers.all_down() and not runs_locally(home):
            raise NoLeader("no node is running.", "Start one with `dsdp up`.")


def runs_locally(home: Path) -> bool:
    try:
        return any(process_of(node_dir(home, name)) for name in node_names(home))
    except NodeNotLocal:
        return True

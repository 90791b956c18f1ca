"""``dsdp up --model OTHER`` while this machine's node runs: the node is told, and this command waits for the model."""

from __future__ import annotations

import argparse
from pathlib import Path

import trio

from reference_nodes._display.status_view import StatusView
from reference_nodes.cli.network import client_config
from reference_nodes.cli.output import say, say_in_silence
from reference_nodes.cli.serving import json_line
from reference_nodes.errors import NodeError
from reference_nodes.node import open_node
from reference_nodes.runtime.patience import still
from reference_nodes.text._asking import EVERY, names, told
from reference_nodes.trust import read_identity
from reference_nodes.up._stock import checked, lasting
from reference_nodes.up._wish import REQUEST, hand_over, handed
from reference_nodes.up.trying import asking_identity

TAKEN_WITHIN = 10.0
"""Seconds."""
HEARD_WITHIN = 60.0
"""Seconds for which the cluster may say nothing of the model."""


class NotChanged(NodeError):
    """The cluster does not serve the model that was asked for."""

    code = "model-not-changed"


async def change_model(args: argparse.Namespace, directory: Path) -> None:
    """Returns when the model answers. Raises :class:`NotChanged`, ModelError, BackendError."""
    name = await trio.to_thread.run_sync(checked, args.model, abandon_on_cancel=True)
    hand_over(directory, lasting(args.model))
    with trio.move_on_after(TAKEN_WITHIN):
        while (directory / REQUEST).exists():
            await trio.sleep(EVERY)
    if handed(directory) is not None:
        raise NotChanged(
            "the node that runs under this name does not take another model.",
            "If it is still starting, wait for it. One of `dsdp serve` or of an earlier version has to be ended first.",
        )
    say(f"the node that runs here changes to {name}; Ctrl-C ends this waiting, not the change")
    config, _ = await client_config(args, asking_identity(read_identity(directory)))
    async with open_node(config) as node:
        heard, doing = trio.current_time(), list[str]()
        with still(f"waiting for {name}", lambda text: say_in_silence(": ".join([text, *doing]))):
            while not _answers(sections := [each for each in await told(node) if each["model"].value == name], name):
                doing = [each["doing"].text for each in sections if each["doing"]]
                heard = trio.current_time() if sections else heard
                if trio.current_time() > heard + HEARD_WITHIN:
                    raise NotChanged(f"no machine says that it takes {name}.", "The node's terminal says why.")
                await trio.sleep(EVERY)
    if args.json:
        json_line(event="model", model=name)
    else:
        print(f"model    {name} answers now")


def _answers(sections: list[StatusView], name: str) -> bool:
    if name in names(sections, "served"):
        return True
    if sections and all(each["trouble"] for each in sections):
        raise NotChanged(f"{sections[0]['trouble'].text}.", "The model before still answers to its name.")
    return False

"""What the machines of ``dsdp up`` can do for somebody who asks: say which model is theirs, and load another."""

from __future__ import annotations

from collections.abc import Callable, Collection

import trio

from dsdpmodels.files.models_store import meant
from dsdproto.registry import Role
from reference_nodes._display.status_view import StatusView
from reference_nodes.network._peer_reports import model_listing
from reference_nodes.running import Node
from reference_nodes.text.errors import RequestError

EVERY = 0.4
"""Seconds from one question how far a model is to the next."""
GONE = 10.0
"""Seconds for which no machine may know of a model that is waited for: one that takes other roles is away briefly."""
PATIENCE = 600.0
"""Seconds that a request waits for a model, which in turn may wait for another one's answers to end."""


async def told(node: Node) -> list[StatusView]:
    """Return the state of the cluster's models, as the section ``up`` of a status document has it; empty if unknown."""
    if node.upkeep is not None:
        return [StatusView(node.upkeep.document())]
    peers = await node.reports.gather()
    members = [peer.report.node for peer in peers if peer.report and peer.report.node]
    served = {offer.name: None for peer in peers for offer in peer.hello.models if offer.role == Role.VERIFIER}
    return [StatusView(model_listing(members, served))] if members else []


async def cluster_model(node: Node) -> str | None:
    """The model that answers where none is named; None: no machine says."""
    return next(iter(names(await told(node), "model")), None)


async def loadable(node: Node) -> list[str]:
    """Models that a machine has on its disk, and would load."""
    return names(await told(node), "loadable")


async def have_loaded(
    node: Node, text: str, offered: Callable[[], Collection[str]], say: Callable[[str], None] = lambda text: None
) -> str | None:
    """Wait until the model that a user means by ``text`` is among those ``offered``; gives its name. None: no machine
    has it on its disk. Nothing is ever fetched for it.

    :param say: takes one line when the waiting begins.

    Raises :class:`RequestError` where it cannot be loaded, or takes too long.
    """
    sections = await told(node)
    name = meant(text, names(sections, "loadable", "loading", "refused", "served"))
    if name is None:
        return None
    if name in names(sections, "loadable", "loading"):
        say(f"loading {name}")
    node.asks.append(name)
    node.reports.publish()
    begin = known = trio.current_time()
    try:
        while name not in offered():
            now = trio.current_time()
            for refusal in filter(None, (section["refused"][name].text for section in sections)):
                raise RequestError(f"{name!r} cannot be loaded: {refusal}", param="model", code="model_not_found")
            known = now if name in names(sections, "loadable", "loading") else known
            if now > known + GONE or now > begin + PATIENCE:
                why = f"{name!r} has not been loaded within {now - begin:.0f} s; `dsdp status` says what goes on."
                raise RequestError(why, param="model", code="model_unavailable", retry=GONE)
            await trio.sleep(EVERY)
            sections = await told(node)
    finally:
        node.asks.remove(name)
    return name


def names(sections: list[StatusView], *keys: str) -> list[str]:
    """The models that these fields name: one, a list, or the keys of an object."""
    values = [section[key].value for section in sections for key in keys]
    found = [each for value in values for each in (value if isinstance(value, list | dict) else [value])]
    return list(dict.fromkeys(each for each in found if isinstance(each, str)))

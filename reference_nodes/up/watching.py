"""Goes on looking for a better draft model while the node serves: one that adds little gives way to the next.

What a drafter brings its leader measures (:mod:`dsdproto.policy.pace`, :mod:`dsdproto.policy.worth`) and tells in its
status document. Another model is loaded only while this machine computes for nobody, and takes the place of the old one
between two sessions.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

import trio

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.compute import Compute
from dsdproto.identity import node_id_text
from dsdproto.registry import Role
from reference_nodes.redrafting import draft_with
from reference_nodes.running import Node
from reference_nodes.runtime.offers import Say, load_drafter
from reference_nodes.status import status_document
from reference_nodes.textfiles import from_json
from reference_nodes.up.cluster import Account, account_of
from reference_nodes.up.found import Found

log = logging.getLogger("dsdp.up")

LOOK_SECONDS = 30.0
QUIET_SECONDS = 1.0
"""After which it looks again whether answers wait for this machine."""
LOOKS, ENOUGH = 2, 64
"""How often its leader is asked about a model, whose best word counts; and the draft tokens that it must have had from
it each time.
"""
ANSWER_SECONDS = 5.0


async def keep_looking(
    node: Node, found: Found, drafts: str, compute: Compute, say: Say, keep: Callable[[Found, str], None]
) -> None:
    """Runs as long as the node, or until every model has been in use and the best of them drafts.

    :param drafts: the model that drafts now.
    :param keep: takes what was found, and the model that drafts then, each time that something changes.
    """
    begun, looks = _drafted(await accounts(node)), list[float]()
    while any(draft.brought is None for draft in found.drafts):
        await trio.sleep(LOOK_SECONDS)
        told = await accounts(node)
        begun = min(begun, _drafted(told))  # a leader that was started again counts from the beginning
        brought = gain(told) if _drafted(told) >= begun + ENOUGH * (1 + len(looks)) else None
        if brought is None:
            continue
        looks.append(brought)
        if len(looks) < LOOKS:
            continue
        before, found = found, found.noted(drafts, max(looks))
        looks, begun = [], _drafted(told)
        if found != before:
            keep(found, drafts)
        best = found.best()
        if best is not None and best.name != drafts:
            if await _change(node, best.name, found.target, compute):
                what = f"{drafts} made the cluster {found.brought(drafts):.1f} times as fast"
                say(f"drafts with {best.name} from now on: {what}")
                drafts = best.name
            else:
                found = found.noted(best.name, 0.0)
            keep(found, drafts)


async def _change(node: Node, name: str, target: str, compute: Compute) -> bool:
    """Draft with another model as soon as nobody waits for this machine; whether it can be loaded."""
    while computes(node):
        await trio.sleep(QUIET_SECONDS)
    try:
        loaded = await trio.to_thread.run_sync(partial(load_drafter, name, target, compute=compute))
    except (ModelError, BackendError) as error:
        log.info("%s does not draft here: %s", name, error)
        return False
    await draft_with(node, loaded)
    return True


def gain(told: list[Account]) -> float | None:
    """Speed-up by this machine's drafts, as its leaders say; None: none of them knows it yet."""
    if told and all(account.resting for account in told):
        return 1.0
    return max((account.speedup for account in told if account.speedup is not None), default=None)


def _drafted(told: list[Account]) -> int:
    return sum(account.drafted for account in told)


async def accounts(node: Node) -> list[Account]:
    """Of all leaders in sight, this node's own among them, that it has drafted for."""
    documents = [status_document(node)] if Role.LEADER in node.host.machine.roles else []
    for link in node.links_to(Role.LEADER):
        try:
            with trio.move_on_after(ANSWER_SECONDS):
                documents.append(from_json(await link.ask_status()))
        except (trio.EndOfChannel, ValueError):
            continue
    me = node_id_text(node.node_id)
    return [account for document in documents if (account := account_of(document, me)) is not None]


def computes(node: Node) -> bool:
    """Whether answers wait for this machine's processor."""
    return any(verifier.sessions for verifier in node.verifiers)

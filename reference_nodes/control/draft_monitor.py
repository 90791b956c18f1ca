"""Replace a machine's draft model when the cost model expects another one to be clearly faster.

No model is loaded just to try it, and none during a response. Only models on this machine's disk are considered.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import trio

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.compute import Compute
from dsdproto._scheduler.planner import Mode
from dsdproto.effects import LOCAL_NEAR
from dsdproto.registry import Role
from dsdproto.roles.drafter import Drafter
from dsdproto.roles.leader import Leader
from reference_nodes.control.draft_results import Draft, DraftResults
from reference_nodes.draft_models import Candidate, candidates
from reference_nodes.draft_models.comparing import remote_planner, speedups
from reference_nodes.lifecycle.draft_swap import draft_with
from reference_nodes.running import Node
from reference_nodes.runtime.offers import Say, load_drafter

log = logging.getLogger("dsdp.up")

LOOK_SECONDS = 30.0
"""Seconds between comparisons of the draft models."""
IDLE_POLL_S = 1.0
"""Seconds between checks for whether this machine has become idle."""
SWITCH_GAIN = 1.1
"""Minimum ratio of another model's speedup to the current model's that justifies a switch."""


async def monitor_drafters(
    node: Node, found: DraftResults, drafts: str, compute: Compute, say: Say, keep: Callable[[DraftResults, str], None]
) -> None:
    """Periodically compare the draft models while the node is idle, and switch to a faster one. Runs until cancelled.

    :param found: the candidate draft models, with their expected and measured speedups.
    :param drafts: the current draft model.
    :param say: prints a status message.
    :param keep: callback that saves the updated results and the current draft model after each change.
    """
    while True:
        await trio.sleep(LOOK_SECONDS)
        before, (found, better, message) = (found, drafts), await _better_drafter(node, found, drafts)
        if better is not None and await _switch_model(node, better, found.target, compute):
            say(message)
            drafts = better
        elif better is not None:
            found = found.noted(better, 0.0)  # It failed to load, so record a speedup of 0.
        if (found, drafts) != before:
            keep(found, drafts)


async def _better_drafter(node: Node, results: DraftResults, current: str) -> tuple[DraftResults, str | None, str]:
    """Return the updated results, a model that should be clearly faster if any, and a message for after the swap."""
    if is_verifying(node) or not _speedups(node, current, ()):
        return results, None, ""
    known = await trio.to_thread.run_sync(candidates, results.target)
    if not (expected := _speedups(node, current, known)):
        return results, None, ""
    listed = {each.name for each in results.drafts}
    added = [each.name for each in known if each.fetched and each.name in expected.keys() - listed]
    results = replace(results, drafts=(*results.drafts, *[Draft(name, round(expected[name], 2)) for name in added]))
    results = results.noted(current, expected[current])  # Record the current model's measured speedup.
    # Use each model's measured speedup if it has one, and the estimate otherwise. That way, an overestimated model is
    # loaded only once.
    gains = {
        each.name: expected.get(each.name, 0.0) if each.brought is None else each.brought for each in results.drafts
    }
    best = max(gains, key=gains.__getitem__, default=current)
    if best == current or gains[best] < SWITCH_GAIN * expected[current]:
        return results, None, ""
    return (
        results,
        best,
        f"now drafting with {best}: expected speedup {gains[best]:.1f}, up from {expected[current]:.1f}",
    )


def _speedups(node: Node, current: str, known: Sequence[Candidate]) -> dict[str, float]:
    """Return the expected speedup by draft model; empty while the drafter is busy or has not been measured.

    The estimate is for this machine's own verifier, or for other machines if it drafts more for those.
    """
    roles = node.host.machine.roles
    drafter = roles.get(Role.DRAFTER)
    if not isinstance(drafter, Drafter) or drafter.sessions:
        return {}
    if isinstance(leader := roles.get(Role.LEADER), Leader):
        # Use the local leader's measurements of this node's own target.
        planner = leader.planners.get((node.node_id, leader.links[LOCAL_NEAR].default_target))
        costs = planner and planner.drafters.get((node.node_id, drafter.config.offer.name))
        if planner and costs and costs.acceptance.trials >= drafter.remote_costs.acceptance.trials:
            return speedups(planner, costs, current, known)
    links = node.links_to(Role.LEADER, engines=True)
    if not links or not drafter.remote_round.seconds:
        return {}
    timings = [report.load.forward_us for link in links if (report := node.reports.of(link)) and report.load]
    planner = remote_planner(max(timings, key=sum, default=()), drafter.remote_round.seconds)
    costs = replace(drafter.remote_costs, rtt=min([link.distance for link in links]))
    return speedups(planner, costs, current, known, Mode.REMOTE)


async def _switch_model(node: Node, name: str, target: str, compute: Compute) -> bool:
    """Switch to the draft model ``name`` once this machine is idle. Return whether it could be loaded."""
    while is_verifying(node):
        await trio.sleep(IDLE_POLL_S)
    try:
        loaded = await trio.to_thread.run_sync(partial(load_drafter, name, target, compute=compute))
    except (ModelError, BackendError) as error:
        log.info("%s cannot draft on this machine: %s", name, error)
        return False
    await draft_with(node, loaded)
    return True


def is_verifying(node: Node) -> bool:
    """Return whether this machine is verifying any session."""
    return any(verifier.sessions for verifier in node.verifiers)

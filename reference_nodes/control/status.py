"""Status text for a ``dsdp up`` machine: why it has its roles, and whether its cluster is healthy. No I/O.

The text is derived from the placement plan, which assigns the model's layers to machines.
"""

from __future__ import annotations

from typing import Any

from dsdproto.roles.stage import format_layers
from reference_nodes.cluster.placement import Reason, plan
from reference_nodes.cluster.placement.machines import PooledSpan
from reference_nodes.cluster.placement.planner import pool_of
from reference_nodes.cluster.survival import MIN_VOTERS, Names, survival
from reference_nodes.cluster.view import ALL, brief_id
from reference_nodes.control.drafting import missing_drafter
from reference_nodes.control.pool_status import describe_pool, pool_reason
from reference_nodes.control.state import NodeState
from reference_nodes.local.terminal_output import plain
from reference_nodes.network.peer_reports import model_listing
from reference_nodes.problems import Problem

VOTERS = MIN_VOTERS


def document(state: NodeState, machine_name: Names) -> dict[str, Any]:
    """Return the fields of the status document's section ``up`` that follow from the state."""
    listing = model_listing(state.members().values(), state.offers(), machine_name)
    problem = unavailable_reason(state, machine_name)
    others, own = state.peer_members(), state.report()
    return listing | {
        "model": state.model,
        "why": state.part.why,
        "placement": {
            "layers": own.layers,
            "holds": own.holds and list(own.holds),
            "ready": bool(own.ready),
            "pinned": bool(own.pinned),
            "probed": own.room is not None,
        },
        "trouble": problem,
        "failed_change": change if (change := state.failed_change) and change["kept"] == state.model else None,
        "survival": survival(state.saved.wish, state.nodes(), machine_name),
        "pool": pool_status(state, machine_name),
        "loadable": [name for name in listing["loadable"] if not problem or name != state.model],
        "elsewhere": [{"node": node, "machine": machine_name(node), "api": others[node].api} for node in others],
    }


def pool_status(state: NodeState, machine_name: Names) -> dict[str, Any] | None:
    """See :func:`describe_pool`."""
    return describe_pool(*state.machines(), state.pool_blocker, machine_name)


def unavailable_reason(state: NodeState, machine_name: Names = brief_id) -> str | None:
    """Return why the desired model cannot be served without the operator's help, or None."""
    return None if state.model is None else state.availability().diagnosis(machine_name)


def problems(state: NodeState) -> dict[str, Problem | None]:
    """Return this machine's model faults by code, with None for those that it does not have."""
    failure = state.failures.get(state.model or "")
    own_failures = state.machines()[0][0].failures if state.settings.can_pool else ()
    pool_failure = next((each.reason for each in own_failures if not each.is_unsupported), "")
    errors = {
        "started-without-models": ("started without its models", state.startup_error),
        "model-not-loaded": (
            f"cannot load {state.model}",
            failure.reason if failure else state.load_blocker if state.saved.keeps else "",
        ),
        "pool-failed": (f"cannot take part in a pool of {state.model}", plain(pool_failure)),
        "drafter-not-loaded": ("cannot draft", state.draft_error),
        "drafter-not-downloaded": (
            f"keeps trying to download the draft model {missing_drafter(state)}",
            state.draft_download_error,
        ),
    }
    return {code: Problem(f"this node {what}: {error}") if error else None for code, (what, error) in errors.items()}


def describe_fault_tolerance(state: NodeState, machine_name: Names) -> tuple[bool, str]:
    """Return whether a `quorum` session survives the loss of any one machine, and what happens to any response."""
    found = survival(state.saved.wish, state.nodes(), machine_name)
    return found["safe"], found["text"]


def role_reason(state: NodeState) -> str:
    """Return why this machine has its current roles."""
    share = plan(*state.machines()).get(state.me)
    if state.saved.pinned or (share is None and state.assigned_span is not None):
        return state.part.why
    if share is None or state.assigned_span is None:
        return "other machines run the model"
    if isinstance(state.assigned_span, PooledSpan):
        return pool_reason(state.model, state.assigned_span, state.me, pool_of(*state.machines()))
    what = state.model if state.assigned_span == ALL else f"{format_layers(*state.assigned_span)} of {state.model}"
    return {
        Reason.OWN: "the first machine does everything" if state.settings.first else f"it is dedicated to {what}",
        Reason.FASTER: f"a token takes {1000 * (state.speed.seconds or 0):.0f} ms here, so responses finish sooner",
        Reason.IDLE: "it has no useful draft model, so it shares the load",
        Reason.STANDS_IN: f"the cluster lacked {what}",
        Reason.POOLED: f"it runs {what} until the pool is ready",
        Reason.STANDS_BY: "it takes over if the other machine with the model fails; it also shares the load",
    }[share.reason]

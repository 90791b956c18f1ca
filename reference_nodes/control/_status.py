"""Status text for a ``dsdp up`` machine: why it has its roles, and whether its cluster is healthy. No I/O.

The text is derived from the placement plan, which assigns the model's layers to machines.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dsdproto.registry import ModelState, Role
from dsdproto.roles.stage import format_layers
from reference_nodes._display.overview import survival_text
from reference_nodes._local.terminal_output import plain
from reference_nodes._problems import Problem
from reference_nodes.control._cluster_view import id_text
from reference_nodes.control._drafting import missing_drafter
from reference_nodes.control._events import ALL
from reference_nodes.control._state import NodeState
from reference_nodes.control.placement import Reason, copies, plan, survival
from reference_nodes.network._peer_reports import model_listing

VOTERS = 3
"""Minimum number of voters for a majority to remain after one of them fails."""
Names = Callable[[str], str]
"""Returns the name of the machine with a node id."""


def document(state: NodeState, machine_name: Names) -> dict[str, Any]:
    """Return the fields of the status document's section ``up`` that follow from the state."""
    listing, problem = model_listing(state.members().values(), state.offers()), unavailable_reason(state)
    safe, text = describe_fault_tolerance(state, machine_name)
    others = state.peer_members()
    return listing | {
        "model": state.model,
        "why": state.part.why,
        "trouble": problem,
        "survival": {"safe": safe, "text": text},
        "loadable": [name for name in listing["loadable"] if not problem or name != state.model],
        "elsewhere": [{"node": node, "machine": machine_name(node), "api": others[node].api} for node in others],
    }


def unavailable_reason(state: NodeState) -> str | None:
    """Return why the desired model cannot be served without the operator's help, or None."""
    machines, layers = state.machines()
    if state.model is None or any(each.room is None for each in machines):
        return None  # The model or some machine's memory capacity is not known yet.
    if copies([share.layers for share in plan(machines, layers).values()], layers):
        return None  # The planned layers form at least one complete model.
    return load_error(state) or (
        f"the connected machines together lack the memory for {state.model}. Add a machine, or choose a smaller model "
        "with `dsdp up --model`"
    )


def load_error(state: NodeState) -> str | None:
    """Return why some machine could not load the desired model, or None."""
    prefix = f"{state.model} could not be loaded: "
    for model in (model for report in state.members().values() for model in report.models):
        if model.name == state.model and model.state == ModelState.FAILED:
            return prefix + " ".join(plain(model.reason or "").split()).removeprefix(prefix)
    return None


def problems(state: NodeState) -> dict[str, Problem | None]:
    """Return this machine's model faults by code, with None for those that it does not have."""
    failure, _ = state.failures.get(state.model or "", ("", 0.0))
    errors = {
        "started-without-models": ("started without its models", state.startup_error),
        "model-not-loaded": (
            f"cannot load {state.model}",
            failure or (state.load_blocker if state.saved.keeps else ""),
        ),
        "drafter-not-loaded": ("cannot draft", state.draft_error),
        "drafter-not-downloaded": (
            f"keeps trying to download the draft model {missing_drafter(state)}",
            state.draft_download_error,
        ),
    }
    return {code: Problem(f"this node {what}: {error}") if error else None for code, (what, error) in errors.items()}


def describe_fault_tolerance(state: NodeState, machine_name: Names) -> tuple[bool, str]:
    """Return whether a `quorum` session survives the loss of any one machine, and what happens to any response."""
    machines, layers = state.machines()
    hellos = [state.snapshot.hello, *(peer.hello for peer in state.snapshot.peers)]
    voters = {id_text(hello.node_id): hello for hello in hellos if Role.VOTER in hello.roles}
    stopped = {
        id_text(peer.hello.node_id) for peer in state.snapshot.peers if peer.report and peer.report.voter_stopped
    }
    if state.snapshot.voter_stopped:
        stopped.add(state.me)
    leaders = [node for node, hello in voters.items() if Role.LEADER in hello.roles and node not in stopped]
    if not state.serving():
        return False, f"{state.model or 'The model'} is currently unavailable."
    if stopped and len(voters) >= VOTERS and (len(voters.keys() - stopped) < VOTERS or len(leaders) < 2):
        names = " and ".join(map(machine_name, sorted(stopped)))
        return False, f"With `--commit quorum`, responses may not survive a failure, because {names} stopped voting."
    if needed := survival(machines, layers):
        plans = {node: plan((each for each in machines if each.id != node), layers) for node in needed}
        fatal = [node for node in needed if not copies([share.layers for share in plans[node].values()], layers)]
        names = " or ".join(map(machine_name, fatal or needed))
        if fatal:
            return False, f"Active responses are lost if {names} fails: no other machine can run the model."
        return False, f"If {names} fails, responses pause until another machine has loaded the model."
    if len(all_leaders := {id_text(hello.node_id) for hello in hellos if Role.LEADER in hello.roles}) == 1:
        name = machine_name(all_leaders.pop())
        return False, f"Active responses are lost if {name} fails: no other machine has the leader role."
    has_quorum = len(voters) >= VOTERS and len(leaders) > 1
    return has_quorum, survival_text(has_quorum)


def role_reason(state: NodeState) -> str:
    """Return why this machine has its current roles."""
    share = plan(*state.machines()).get(state.me)
    if state.saved.pinned or (share is None and state.assigned_span is not None):
        return state.part.why
    if share is None or state.assigned_span is None:
        return "other machines run the model"
    what = state.model if state.assigned_span == ALL else f"{format_layers(*state.assigned_span)} of {state.model}"
    return {
        Reason.OWN: "the first machine does everything" if state.settings.first else f"it is dedicated to {what}",
        Reason.FASTER: f"a token takes {1000 * (state.speed.seconds or 0):.0f} ms here, so responses finish sooner",
        Reason.IDLE: "it has no useful draft model, so it shares the load",
        Reason.STANDS_IN: f"the cluster lacked {what}",
        Reason.STANDS_BY: "it takes over if the other machine with the model fails; it also shares the load",
    }[share.reason]

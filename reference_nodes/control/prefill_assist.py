"""``--assist-prefill``: a machine with spare memory loads some layers of the model to help prefill long prompts.

It serves them as a pipeline stage.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from dsdpmodels import memory
from dsdpmodels.base import ModelError
from dsdpmodels.compute import Compute
from dsdpmodels.files.hf_files import read_config
from dsdpmodels.files.models_store import Q4, ModelFiles
from dsdpmodels.loading import fitting as end_of_fitting_layers
from dsdpmodels.loading import layers_of, name_of
from dsdproto.registry import Role
from reference_nodes.cluster.peer import Peer
from reference_nodes.control.assignment import USER_CHOICE_REASON, RoleAssignment
from reference_nodes.control.layer_assignment import layers_held
from reference_nodes.draft_models import is_here, judged, size_of, text_of
from reference_nodes.text.models.fetching import ensure_layers

MIN_PARAMETERS = 500_000_000
"""Minimum model size, in parameters, at which prefill is slow enough to suggest assisting."""
MEMORY_MARGIN = 1.5
"""Free memory needed to suggest assisting, as a multiple of the layers' size. The excess is for the KV cache."""


def choose_assist_layers(total: int, held: Sequence[tuple[int, int]]) -> tuple[int, int]:
    """Return the layer range for one more assisting machine, given the ranges ``held`` by the others.

    The first machine takes the second half. Each later one takes a range that allows an equal split among one more
    machine. It ends where the others' layers begin, or later.
    """
    machines = 2 + len(held)
    begun = min([first for first, _ in held], default=total)
    return max(total // machines, 1), max(begun, 2 * total // machines)


def _is_free(assignment: RoleAssignment) -> bool:
    """Return whether the machine runs no layers of the target yet."""
    return not {Role.VERIFIER, Role.STAGE} & set(assignment.roles)


def _unsupported_reason(files: ModelFiles) -> str:
    """Return why assisted prefill does not support this model, or an empty string if it does."""
    if files.kind != "llama":
        return f"{files.name} runs on another engine"
    stack = None if files.dense else read_config(files.directory).stack
    return f"{files.name} has {stack.why_no_split}" if stack and stack.why_no_split else ""


def add_prefill_layers(
    assignment: RoleAssignment, model: str, nodes: Sequence[Peer], compute: Compute
) -> RoleAssignment:
    """Download some layers of ``model``, and return the assignment with them and the stage role. The roles are pinned.

    Raises ModelError, UnsupportedModel.
    """
    if not _is_free(assignment):
        raise ModelError("--assist-prefill cannot be used on a machine that runs the target model; omit the flag")
    files = ensure_layers(model, compute=compute)
    if why := _unsupported_reason(files):
        raise ModelError(f"--assist-prefill needs the built-in engine and a model that can be split, but {why}")
    first, last = choose_assist_layers(layers_of(files), layers_held(name_of(files), nodes))
    if end_of_fitting_layers(files, first, compute) < last:
        raise ModelError(f"--assist-prefill: not enough memory for layers {first} to {last - 1} of {files.name}")
    ensure_layers(model, f"{first}:{last}", compute)
    roles = tuple(sorted({*assignment.roles, Role.STAGE}))
    return replace(assignment, roles=roles, model=model, why=USER_CHOICE_REASON, layers=f"{first}:{last}")


def prefill_hint(assignment: RoleAssignment, nodes: Sequence[Peer]) -> str:
    """Return a hint to use ``--assist-prefill`` if this machine could help, or an empty string. No network access."""
    if assignment.model is None or not _is_free(assignment):
        return ""
    size, stored, files = (
        size_of(assignment.model),
        size_of(assignment.model.removesuffix(Q4)),
        text_of(assignment.model),
    )
    if size is None or stored is None or files is None or size.parameters < MIN_PARAMETERS or size.layers < 2:
        return ""
    first, last = choose_assist_layers(
        size.layers, layers_held(assignment.model, nodes) or layers_held(files.name, nodes)
    )
    weights = (size.parameters - size.head) * (last - first) / size.layers
    if _unsupported_reason(judged(files)) or memory.free_bytes() < MEMORY_MARGIN * weights * size.bits / 8:
        return ""
    is_downloaded = is_here(assignment.model)
    if is_downloaded and memory.free_bytes() >= MEMORY_MARGIN * size.parameters * size.bits / 8:
        return ""  # It will load the whole model, and help without an option.
    fetched = "nothing" if is_downloaded else f"about {weights * stored.bits / 8e9:.1f} GB"
    return (
        f"this machine could help prefill long prompts. `dsdp up --assist-prefill` loads layers {first} to {last - 1} "
        f"of the model for that, and downloads {fetched}"
    )

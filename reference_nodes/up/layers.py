"""Which layers of a model a machine takes: those that no machine of its cluster has yet, as many as fit."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from dsdpmodels.base import ModelError
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.files.scratch import Say
from dsdpmodels.loading import fitting, layers_of, name_of
from dsdpmodels.room import DEFAULT, NoRoom
from dsdproto.policy.splitting import gaps
from dsdproto.registry import Role
from dsdproto.roles.stage import said
from reference_nodes._display.fetching import ensure_layers, ensure_model
from reference_nodes.up.part import Part


def layers_held(model: str, nodes: Iterable[Mapping[str, Any]]) -> list[tuple[int, int]]:
    """Layers of a model that nodes have, as their status documents tell."""
    found = []
    for node in nodes:
        for part, key in ((node.get("group"), "here"), (node.get("stage"), "layers")):
            if part is not None and part["model"] == model:
                found.append((part[key][0], part[key][1]))
                found += [(first, last) for first, last in part.get("elsewhere", ())]
    return found


def choose(total: int, held: list[tuple[int, int]], fit: Callable[[int], int]) -> tuple[int, int] | None:
    """The first layers that nobody has, as many as fit; where there are none, a spare for others' last ones. None: not
    one of them fits.

    :param fit: how far the layers from a given one on go that this machine has room for.
    """
    missing = gaps(0, total, held)
    # A head is no spare for another one: its sessions are its own.
    for first, last in missing or sorted({part for part in held if part[0]}, reverse=True):
        if (end := min(last, fit(first))) > first and (missing or end == last):
            return first, end
    return None


def layers_here(files: ModelFiles, nodes: Iterable[Mapping[str, Any]], compute: Compute = DEFAULT) -> str | None:
    """The layers to take, as ``--layers`` has them; None: the whole model, which fits and which nobody has.

    :param compute: says how long texts may be for which there has to be room.

    Reads the files' headers. Raises ModelError where none of its missing layers fits.
    """
    total, held = layers_of(files), layers_held(name_of(files), nodes)
    found = choose(total, held, lambda first: fitting(files, first, compute))
    if found is None:
        raise ModelError(f"not one of the missing layers of {files.name} fits into this machine's memory")
    return None if found == (0, total) else f"{found[0]}:{found[1]}"


def whole_or_first(model: str, compute: Compute) -> tuple[ModelFiles, str | None]:
    """The files of a model, fetched if need be, and where the whole of it has no room here, the first layers that have,
    as ``--layers`` has them; then these alone are fetched.

    Raises ModelError, UnsupportedModel; NoRoom where it cannot lie on several machines either, or not one layer fits.
    """
    try:
        return ensure_model(model, compute=compute), None
    except NoRoom as error:
        try:
            files = ensure_layers(model, compute=compute)
            layers = layers_here(files, (), compute)
        except ModelError as reason:
            raise NoRoom(f"{error}. It cannot be shared with other machines: {reason}") from None
        if layers is None:
            raise
        return ensure_layers(model, layers, compute), layers


def missing_part(nodes: Sequence[Mapping[str, Any]], model: str | None, compute: Compute, say: Say) -> Part | None:
    """What a machine does that comes to a cluster whose model lacks layers; None: it lacks none.

    :param nodes: status documents. :param model: where its files are, if they cannot be had by the name that the
        cluster gives it.
    """
    groups = [node["group"] for node in nodes if node.get("group")]
    lacking = next((str(group["model"]) for group in groups if group["missing"]), None)
    if lacking is None:
        return None
    try:
        files = ensure_layers(model or lacking, compute=compute)
        layers = layers_here(files, nodes, compute)
        if layers is not None:
            ensure_layers(model or lacking, layers, compute)
    except ModelError as error:
        say(f"note: {error}")
        return Part((Role.VOTER,), None, None, f"{lacking} lacks layers, and none can lie here: it keeps votes")
    if layers is None:  # it is another model, of which nobody has anything
        return None
    return Part((Role.VOTER, Role.STAGE), model or lacking, None, f"the cluster lacked {told(layers, files)}", layers)


def spare_part(
    part: Part, nodes: Sequence[Mapping[str, Any]], model: str | None, compute: Compute, say: Say
) -> Part:
    """What a machine does that has nothing to compute in `part`: where layers of the cluster's model lie on others,
    it holds some of them too, and takes over when their machine leaves. Arguments as of :func:`missing_part`.
    """
    shared = next((str(node["group"]["model"]) for node in nodes if node.get("group")), None)
    if shared is None or part.roles != (Role.VOTER,):
        return part
    try:
        files = ensure_layers(model or shared, compute=compute)
        layers = layers_here(files, nodes, compute)
        if layers is None:
            return part
        ensure_layers(model or shared, layers, compute)
    except ModelError as error:
        say(f"note: no layers are kept ready here: {error}")
        return part
    why = f"{part.why}, and has {told(layers, files)} ready, should their machine leave"
    return Part((Role.VOTER, Role.STAGE), model or shared, None, why, layers)


def told(layers: str, files: ModelFiles) -> str:
    """For people: which layers these are."""
    first, last = (int(number) for number in layers.split(":"))
    return f"{said(first, last)} of the {layers_of(files)} of {name_of(files)}"

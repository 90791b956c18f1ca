"""Find the names that mean the same weights, so that those are loaded once (clause PL-21). No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from dsdpmodels.files._model_name import ModelName
from dsdproto.registry import ModelState
from dsdproto.wire.messages import LocalModel
from reference_nodes.cluster.model_settings import ModelSettings

_IN_MEMORY = (ModelState.LOADING, ModelState.LOADED, ModelState.ACTIVE)


def variants_in(models: Iterable[LocalModel], default: str | None) -> dict[str, str]:
    """Return, for each name whose weights are served under another name, that other name."""
    ids: dict[str, set[bytes]] = {}
    loaded = set()
    for model in models:
        if model.weights_id:
            ids.setdefault(model.name, set()).add(model.weights_id)
        if model.state in _IN_MEMORY:
            loaded.add(model.name)
    first: dict[bytes, str] = {}
    ordered = sorted(ids, key=lambda name: (name != default, name not in loaded, name))
    # Machines may have pulled different versions of a name. It then stands for no other.
    served = {name: first.setdefault(min(ids[name]), name) for name in ordered if len(ids[name]) == 1}
    return {name: other for name, other in served.items() if name != other}


def settings_by_model(
    settings: Mapping[str, ModelSettings], known: Collection[str], variants: Mapping[str, str]
) -> dict[str, list[ModelSettings]]:
    """Return the settings of all names of each set of weights, by the name under which it is served."""
    result: dict[str, list[ModelSettings]] = {}
    for key, each in sorted(settings.items()):
        name = ModelName.parse(each.source or key)
        model = name.select(known) or str(name)
        result.setdefault(variants.get(model, model), []).append(each)
    return result

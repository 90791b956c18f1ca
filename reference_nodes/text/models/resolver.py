"""Decide which model a request gets. Every entry point uses :func:`resolve`; ``on_demand`` does the I/O around it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from dsdpmodels.files._model_name import ModelName, distinct
from reference_nodes.cluster.model_settings import ModelSettings, alias_in
from reference_nodes.request_error import RequestError

NOT_FOUND = "model_not_found"
UNAVAILABLE = "model_unavailable"
RETRY_AFTER_S = 5
"""Retry-after hint in seconds, for a target that may be restarting."""


@dataclass(frozen=True, slots=True)
class ClusterModels:
    """What one node knows about the cluster's models, by name."""

    default: str | None = None
    served: Collection[str] = ()
    draining: Collection[str] = ()
    """Served, but being unloaded or moved."""
    stored: Collection[str] = ()
    loading: Collection[str] = ()
    failed: Mapping[str, str] = field(default_factory=dict)
    """Why no machine can load a model."""
    expected: Collection[str] = ()
    """Models whose machines may connect at any moment."""
    assumed: Collection[str] = ()
    """Models that a leader may have on verifiers that this node cannot see."""
    seen: Collection[str] = ()
    """Models that were served recently."""
    fallback: str | None = None
    """The model to use if the cluster has no default, as under ``dsdp serve``."""
    starting: bool = False
    """Whether this node may not have linked to its peers or scanned its disk yet."""
    diagnosis: str | None = None
    """Why no machine can serve the default model."""
    silent_leader: str | None = None
    """The address of a leader that has not reported yet, if this node depends on its report."""

    variants: Mapping[str, str] = field(default_factory=dict)
    """For a model whose weights are served under another name, that name."""
    settings: Mapping[str, ModelSettings] = field(default_factory=dict)
    """What `dsdp set` has given each name, including aliases."""

    def reported(self) -> list[str]:
        """Return every model that some machine has. A loaded spelling wins, so that no model is loaded twice."""
        groups = self.served, self.loading, self.stored, self.failed
        return distinct(name for group in groups for name in sorted(group, key=lambda x: (x != self.default, x)))


@dataclass(frozen=True, slots=True)
class Serve:
    """Open a session with this model."""

    name: str
    names: tuple[str, ...] = field(default=(), compare=False)
    """The requested model, which may share the weights of ``name``, and then the alias that was used, if any."""


@dataclass(frozen=True, slots=True)
class Load:
    """Ask the cluster to load this model, and resolve again."""

    name: str
    names: tuple[str, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class Wait:
    """Resolve again when more machines have reported."""

    name: str
    names: tuple[str, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class Refuse:
    """Fail the request. ``name`` is the model, if the cluster knows it; ``absent`` means that no machine has it."""

    name: str | None
    code: str
    text: str
    absent: bool = False
    names: tuple[str, ...] = field(default=(), compare=False)

    def error(self) -> RequestError:
        retry = RETRY_AFTER_S if self.code == UNAVAILABLE else None
        return RequestError(self.text, param="model", code=self.code, retry=retry)


Decision = Serve | Load | Wait | Refuse


def resolve(requested: ModelName | None, cluster: ClusterModels) -> Decision:
    """Decide on a request for a model, or for the default if ``requested`` is None.

    What a name means does not depend on which models are loaded, and no other model ever answers for it.
    """
    if requested is None or (alias := alias_in(requested, cluster.settings)) is None:
        return _resolve(requested, cluster)
    decision = _resolve(ModelName.parse(cluster.settings[alias].source or ""), cluster)
    return replace(decision, names=(*decision.names, alias)) if decision.names else decision


def _resolve(requested: ModelName | None, cluster: ClusterModels) -> Decision:
    # Without the leader's report, the fallback could be the model from before a model change.
    default = cluster.default or (None if cluster.silent_leader else cluster.fallback)
    wanted = requested or (ModelName.parse(default) if default else None)
    found = _candidates(wanted, cluster) if wanted else []
    if wanted and len(found) > 1:
        return Refuse(None, NOT_FOUND, f"{wanted.text!r} matches several models. Choose one of {_listed(found)}.")
    name = found[0] if found else None
    if name is not None and name not in cluster.served:
        name = cluster.variants.get(name, name)
    return replace(_decide(name, wanted, requested, default, cluster), names=tuple(found))


def _decide(
    name: str | None, wanted: ModelName | None, requested: ModelName | None, default: str | None, cluster: ClusterModels
) -> Decision:
    if name is not None:
        if name in cluster.served and name not in cluster.draining:
            return Serve(name)
        if name == default and cluster.diagnosis and name not in cluster.expected and not cluster.starting:
            return Refuse(
                name, UNAVAILABLE, f"{name!r} is unavailable: {cluster.diagnosis}.", name not in cluster.failed
            )
        if name in cluster.failed:
            code = UNAVAILABLE if name == default else NOT_FOUND  # The cluster keeps trying to load its default.
            return Refuse(name, code, f"{name!r} cannot be loaded: {cluster.failed[name]}")
        if name in (*cluster.served, *cluster.stored, *cluster.loading):
            return Load(name)
        if name in cluster.expected:
            return Wait(name)
    if requested and cluster.starting:  # Clients do not retry a 404.
        return Wait(name or requested.text)
    if name is not None and name in cluster.assumed:
        return Serve(name)
    return _refuse_absent(wanted, name, cluster)


def _candidates(wanted: ModelName, cluster: ClusterModels) -> list[str]:
    if wanted.text in cluster.served:
        return [wanted.text]
    others = [*cluster.expected, *cluster.assumed, *filter(None, [cluster.default]), *sorted(cluster.seen)]
    # An absent local model keeps its name. An absent hub name may only abbreviate a file that some machine has.
    local = [name for name in others if not ModelName.parse(name).is_global]
    known = [*cluster.reported(), *local]
    return wanted.matches(known) or wanted.matches(others) or wanted.candidates(distinct([*known, *others]))


def _refuse_absent(wanted: ModelName | None, name: str | None, cluster: ClusterModels) -> Refuse:
    if cluster.silent_leader:
        text = f"The leader at {cluster.silent_leader} has not reported its models. Try again, or name a loaded model."
        return Refuse(name, UNAVAILABLE, text)
    if not cluster.served and not cluster.assumed:
        return Refuse(name, UNAVAILABLE, "No verifier is connected now.", absent=True)
    available = f"Available models: {_listed(distinct([*(cluster.served or cluster.assumed), *cluster.stored]))}."
    if name:
        return Refuse(name, UNAVAILABLE, f"The model {name!r} is not available right now. {available}", absent=True)
    if wanted is None:
        return Refuse(None, NOT_FOUND, f"`model` is missing. {available}", absent=True)
    advice = wanted.pull_advice() if cluster.default else ""  # Only `dsdp up` loads what is pulled.
    text = f"The model {wanted.text!r} is not served here. {available} {advice}"
    return Refuse(None, NOT_FOUND, text.rstrip(), absent=True)


def _listed(names: list[str]) -> str:
    return ", ".join(map(repr, names))

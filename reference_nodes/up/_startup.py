"""The Reconciler's first job, before the node opens: restore the saved role assignment or choose a new one. No I/O.

The job is a generator that yields I/O requests and is resumed with their results. `Memory` is the state saved by the
last run: ``part`` is its role assignment, ``wish`` the cluster's desired model, and ``asked`` its options. ``pinned``
means that the operator chose the roles, and ``keeps`` that placement never takes the model from this machine.
``found`` has the speedups of the candidate draft models, and `WORTH` is the minimum that justifies using one.
"""

from __future__ import annotations

from dataclasses import replace

from dsdproto.registry import Role
from reference_nodes.up._desired import DesiredModel
from reference_nodes.up._events import ChoosePart, Identify, Restore, Source, Steps
from reference_nodes.up._settings import DEFAULT_MODEL, UpSettings
from reference_nodes.up._state import NodeState
from reference_nodes.up.found import WORTH
from reference_nodes.up.memory import Memory

HOLDING = {Role.VERIFIER, Role.STAGE}
"""The roles that hold layers of the target model."""


def changed_options(settings: UpSettings, saved: Memory) -> set[str]:
    """Return the options given on this command line or edited in the file. Omitting the model is not a change."""
    old = saved.asked or {}
    new = {name for name, value in settings.saved_form().items() if name in settings.typed or value != old.get(name)}
    return new if settings.model else new - {"model"}


def start(state: NodeState) -> Steps[Source | None]:
    """Choose and save the node's initial role assignment. Return the newly requested cluster model, if any."""
    settings, saved, requested = state.settings, state.saved, None
    changed = changed_options(settings, saved)
    resumes = saved.part is not None and not settings.joining
    if resumes and changed == {"model"} and saved.wish and not settings.first and not settings.roles:
        # On a machine that has joined, --model either says where the files are, or names another model.
        source: Source = yield Identify(settings.model or "")
        same = source.name == saved.wish.model and saved.wish.weights in ("", source.weights)
        requested = source if source.available and not same else None
    if resumes := resumes and (not changed or requested is not None):
        saved = yield from _resume(state)
    else:
        part, found = yield ChoosePart((saved.part and saved.part.model) or DEFAULT_MODEL)
        pinned = settings.roles is not None or settings.read_prompts
        saved = replace(saved, part=part, found=found, pinned=pinned, rollback=None)
    assert saved.part is not None
    part, holds = saved.part, bool(HOLDING & set(saved.part.roles))
    if not resumes or saved.asked is None:
        saved = replace(saved, keeps=holds and (settings.first or saved.pinned or part.layers is not None))
    if part.model is not None and (holds or (settings.model and not resumes)) and saved.rollback is None:
        saved = _with_model(state, saved, (yield Identify(part.model)), holds, resumes)
    state.save(replace(saved, asked=settings.saved_form()))
    best = saved.found and saved.found.best()
    state.draft_model = part.draft_model or (best.name if best and best.expected >= WORTH else None)
    state.draft_target, state.prepared = part.model, True
    return requested


def _resume(state: NodeState) -> Steps[Memory]:
    """Restore the saved assignment. A machine that was only a substitute starts without a model it cannot reload."""
    saved, part = state.saved, state.part
    try:
        yield Restore(part)
    except Exception as error:
        if saved.keeps or saved.pinned or saved.asked is None or not HOLDING & set(part.roles):
            raise
        state.say(f"note: this machine starts without the model, which it could not reload: {error}")
        roles = tuple(role for role in part.roles if role not in (Role.LEADER, *HOLDING))
        part = replace(part, roles=roles, layers=None, why="it could not load the model again")
        yield Restore(part)
    return replace(saved, part=part)


def _with_model(state: NodeState, saved: Memory, source: Source, holds: bool, resumes: bool) -> Memory:
    """Record the desired model. The first machine's model becomes the cluster's; another machine's is only a guess."""
    settings, old = state.settings, saved.wish
    decides = settings.first and holds and (settings.primary or bool(old and old.stamp))
    if resumes and old is not None:  # Only files that were replaced in place count as a change.
        news = decides and old.model == source.name and old.weights not in ("", source.weights)
    else:
        news = old is None or old.model != source.name or (decides and old.weights != source.weights)
        news = news or (decides and "model" in settings.typed)
    desired = (
        state.next_desired(source.name, source.weights) if decides else DesiredModel(0, source.name, source.weights)
    )
    return replace(saved, wish=desired if news else old, sources={**saved.sources, source.name: source.location})

"""Fetches and loads models for a node that runs, and unloads others to make room. Callers hold the site's lock."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import TypeVar

import trio

from dsdpmodels.base import ModelError
from dsdpmodels.files import served
from dsdpmodels.files.models_store import locate, pull
from dsdpmodels.files.scratch import silent, size_text
from dsdpmodels.obtaining import obtain_layers
from dsdpmodels.room import NoRoom
from dsdproto.registry import Role
from reference_nodes.draft_models import is_here
from reference_nodes.healing import Span
from reference_nodes.runtime.holding import LoadedHead, LoadedStage, load_some
from reference_nodes.runtime.offers import LoadedDraft, load_verifier
from reference_nodes.up._facts import ALL
from reference_nodes.up._models import Loaded, Target, collect, name_of, role_of
from reference_nodes.up._site import TICK, Site
from reference_nodes.up._stock import CANNOT, SHARED, bytes_of, capacity

log = logging.getLogger("dsdp.up")

T = TypeVar("T")
MOST_TARGETS = 3
"""That one machine has loaded at a time."""
TURN = 5.0
"""Seconds after an answer for which its model does not make room: an agent's next request comes at once."""
PATIENCE = 600.0
"""Seconds for which a model waits that others make room."""


async def in_thread(function: Callable[..., T], *arguments: object) -> T:
    """Whoever gives up does not wait for gigabytes to be read. Raises one of :data:`CANNOT`."""
    try:
        return await trio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True)
    except CANNOT:
        raise
    except Exception as error:  # An engine may fail in any way at a model, and the node serves others too.
        log.info("%s failed", function, exc_info=True)
        raise ModelError(f"{type(error).__name__}: {error}") from error


@contextmanager
def doing(site: Site, what: str) -> Iterator[None]:
    """The terminal and the status document tell of it."""
    site.say(what)
    site.doing = what
    try:
        yield
    finally:
        site.doing = None


def refuse(site: Site, name: str, error: Exception, seconds: float) -> None:
    """A model could not be had here, and is not tried for so long. Others hear of it, and one of them may try."""
    site.say(f"note: {name} cannot be served here: {error}")
    site.refused[name] = str(error), trio.current_time() + seconds


async def fetch(site: Site, model: str, span: Span) -> None:
    """The files of these layers, unless they are here. Cancelling it ends the download."""
    over = threading.Event()

    def progress(stage: str, done: int, total: int) -> None:
        if over.is_set():
            raise ModelError(f"{model} is not wanted here any more")
        site.doing = f"fetching {model}: {stage}, {100 * done // max(total, 1)} %"

    if await in_thread(is_here, model):
        return
    with doing(site, f"fetching {model}"):
        try:
            if span == ALL:
                await in_thread(pull, model, progress, site.say)
            else:
                compute = site.terms.compute
                await in_thread(obtain_layers, model, lambda files: range(*span), progress, site.say, compute)
        finally:
            over.set()


async def load(site: Site, name: str, model: str, span: Span, *, urgent: bool = False) -> None:
    """Serve these layers of a model that is on the disk, and is called ``name``.

    :param urgent: the node takes its new roles at once, whoever waits at it.

    Raises one of :data:`CANNOT`.
    """
    compute = site.terms.compute
    loaded: Target | LoadedStage
    # Some layers fill a machine, as it takes as many as fit.
    await make_room(site, await in_thread(lambda: bytes_of(locate(model), compute)) if span == ALL else inf, model)
    with doing(site, f"loading {name}" if span == ALL else f"loading layers {span[0]} to {span[1] - 1} of {name}"):
        if span == ALL:
            loaded = await in_thread(partial(load_verifier, model, compute=compute))
        else:
            loaded = await in_thread(load_some, model, f"{span[0]}:{span[1]}", silent, compute)
        offer = loaded.plan if isinstance(loaded, LoadedHead) else loaded.offer
        if offer.name != name:
            raise ModelError(f"{model} is served as {offer.name}")
        await in_thread(served.remember, name, offer.vocabulary_digest, loaded.files)
        await put(site, loaded, urgent=urgent)
    site.used[name] = trio.current_time()


async def put(site: Site, loaded: Loaded, *, urgent: bool = False) -> None:
    """Serve with it as soon as that breaks no answer."""
    while not await site.cast.change(add=[loaded], roles=site.roles_with(role_of(loaded)), force=urgent):
        await trio.sleep(TICK)
    collect()


async def unload(site: Site, pick: Callable[[], Loaded | None], *, force: bool = False) -> bool:
    """Drop what ``pick`` gives, unless an answer needs it. Nobody may hold on to it, or its memory would stay."""
    if (loaded := pick()) is None:
        return True
    if isinstance(loaded, LoadedDraft):
        site.looking.cancel()
    if not await site.cast.change(drop=[loaded], force=force):
        return False
    site.say(f"unloaded {name_of(loaded)}")
    del loaded
    collect()
    return True


async def make_room(site: Site, size: float, model: str) -> None:
    """Unload models until a target of so many bytes fits, waiting for those that answer. Raises NoRoom."""
    if size != inf and size and size > (most := await in_thread(capacity)):
        raise NoRoom(f"{model} needs {size_text(int(size))} of memory, and this machine has {size_text(most)}")
    end = trio.current_time() + PATIENCE
    while not await in_thread(fits, site, size, Role.VERIFIER):
        if trio.current_time() > end:
            raise NoRoom(f"{model} has no room beside the models that have kept answering for {PATIENCE:.0f} s")
        if not _spare(site) or not await unload(site, partial(_spare, site)):
            await trio.sleep(TICK)


def fits(site: Site, size: float, role: Role) -> bool:
    """Whether a target or a draft model of so many bytes has room beside what is loaded. Blocks."""
    cast = site.cast
    targets = [*cast.targets.values(), *filter(None, [cast.stage])]
    beside: list[Loaded] = [*targets, *filter(None, [cast.draft if role is Role.VERIFIER else None])]
    count = len(targets) + (role is Role.VERIFIER)
    if not beside or count > MOST_TARGETS:
        return not beside
    if not size:
        return True
    if any(isinstance(each, LoadedHead | LoadedStage) for each in targets):
        return False
    taken = sum(bytes_of(each.files, site.terms.compute) for each in beside)
    return taken + size <= (SHARED if count > 1 else 1.0) * capacity()


def _spare(site: Site) -> Loaded | None:
    """What makes room next: a stage, the target that nobody has asked for longest, at last the draft model."""
    cast, now = site.cast, trio.current_time()
    if cast.stage is not None:
        return cast.stage if site.quiet() else None
    if not cast.targets:
        return cast.draft
    name = min(cast.targets, key=lambda name: site.used.get(name, -inf))
    return cast.targets[name] if now >= site.used.get(name, -inf) + TURN else None

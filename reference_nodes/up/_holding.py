"""Keeps this machine's share of the cluster's model in line with the plan (:mod:`reference_nodes.healing`)."""

from __future__ import annotations

from math import inf

import trio

from dsdpmodels import memory
from dsdproto.roles.head import Head
from reference_nodes._display.status_view import StatusView
from reference_nodes.draft_models import is_here
from reference_nodes.healing import GRACE, Change, Room, answers
from reference_nodes.up._facts import ALL
from reference_nodes.up._loading import fetch, in_thread, load, refuse, unload
from reference_nodes.up._site import TICK, Site
from reference_nodes.up._stock import CANNOT, can_be_had, room_for
from reference_nodes.up.trial import seconds_here

SHUNNED = 300.0
"""Seconds for which a machine leaves the model to others after it could not load it."""
ROOM_AGAIN = 10.0
"""Seconds after which a machine looks at its memory again while the model is down: other programs may have ended."""
ROUND_TRIP = 0.001
"""Seconds of a forward below which no machine counts as faster than another."""
TO_MEASURE = 512 << 20
"""Bytes that must be free for the layers of random weights that are timed."""


async def keep_share(site: Site) -> None:
    """Until cancelled."""
    task, steward, whole_at = None, site.steward, trio.current_time()

    async def take(urgent: bool, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        nonlocal task
        with trio.CancelScope() as scope:
            task_status.started(scope)
            await _take(site, urgent)
            task = None

    async with trio.open_nursery() as nursery:
        while True:
            await trio.sleep(TICK)
            now, (machines, layers) = trio.current_time(), site.machines()
            change = site.steward.look(machines, layers, site.quiet(), now) if site.wish else None
            if task is not None and (change is not None or steward is not site.steward):
                task.cancel()
                task = None
            steward = site.steward
            if change is not None:
                span = None if change.share is None else change.share.layers
                site.holds = ALL if span == (0, layers) else span
            elif task is None and site.holds != site.loaded_span() and _wanted_back(site):
                change = Change(None, urgent=False)
            if change is not None:
                task = await nursery.start(take, change.urgent)
            if not _lacks_stages(site) or not answers(machines, layers):
                whole_at = now
            elif now > whole_at + GRACE and not site.lock.locked():
                whole_at = now
                await _cut_anew(site)


def _lacks_stages(site: Site) -> bool:
    """Whether it is a head that waits for stages, and not because they compute for another head."""
    head = site.cast.verifiers.get(site.model or "")
    if not isinstance(head, Head) or head.group.layout is None or head.group.ready:
        return False
    groups = [StatusView(peer.document)["group"] for peer in site.hearing.peers]
    return not any(group["whole"] and group["model"].value == site.model for group in groups)


def _wanted_back(site: Site) -> bool:
    """The model has made room for another. It comes back when it is asked for, or when the other has gone."""
    return not site.lock.locked() and (site.model in site.asked() or not site.cast.targets)


async def _take(site: Site, urgent: bool) -> None:
    """Load what the machine says that it holds, in place of what it has."""
    name, span = site.model, site.holds
    assert name is not None
    model = site.source(name) or name
    try:
        if span is not None:
            await fetch(site, model, span)
        async with site.lock:
            if site.loaded_span() == span:
                return
            # A stage cannot tell whether an answer runs through it, so it waits until none runs anywhere.
            while site.cast.stage is not None and not urgent and not site.quiet():
                await trio.sleep(TICK)
            while not await unload(site, site.piece, force=urgent):
                await trio.sleep(TICK)
            if span is not None:
                await load(site, name, model, span, urgent=urgent)
    except CANNOT as error:
        refuse(site, name, error, SHUNNED)
        site.holds = site.loaded_span()


async def _cut_anew(site: Site) -> None:
    """A head keeps the length of texts that its first stages allowed. Those that came in their place have less room."""
    async with site.lock:
        head = site.piece()
        if head is not None and await site.cast.change(drop=[head], force=True):
            await site.cast.change(add=[head], force=True)


async def keep_measuring(site: Site) -> None:
    """Find out what this machine has room for, and how fast it is whenever that is due. Until cancelled."""
    looked = -inf
    while True:
        await trio.sleep(TICK)
        name, speed, now = site.model, site.speed, trio.current_time()
        if name is None:
            continue
        machines, layers = site.machines()
        if site.room is None or (now > looked + ROOM_AGAIN and site.holds is None and not answers(machines, layers)):
            found, looked = (Room(), 1, False), now
            try:
                found = await in_thread(_room, site, site.source(name))
            except CANNOT as error:
                if site.room is None:
                    site.say(f"note: this machine cannot stand in for one with {name}: {error}")
            if name == site.model:
                site.room, site.layers, site.stored = found
        elif now >= speed.due and len(machines) > 1 and _may_measure(site):
            try:
                seconds = await in_thread(seconds_here, site.source(name), site.terms.compute)
                speed.measured(max(seconds, ROUND_TRIP), trio.current_time())
            except CANNOT:
                speed.due = inf


def _may_measure(site: Site) -> bool:
    able = site.room is not None and site.room.whole and site.terms.roles is None
    return able and site.quiet() and not site.doing and memory.free_bytes() >= TO_MEASURE


def _room(site: Site, model: str | None) -> tuple[Room, int, bool]:
    """Room, layers, and whether the model is on the disk."""
    if site.holds == ALL:
        return Room(whole=True), 1, True
    if model is None or not can_be_had(model) or (site.terms.roles is not None and not site.keeps):
        return Room(), 1, False
    return *room_for(model, site.terms.compute), is_here(model)

"""Models beside the cluster's own: loaded from the disk when a request names them, unloaded when nobody asks."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import trio

from reference_nodes.draft_models import is_here
from reference_nodes.healing import SETTLE
from reference_nodes.up._facts import ALL, loader_of
from reference_nodes.up._hearing import EVERY
from reference_nodes.up._loading import in_thread, load, refuse, unload
from reference_nodes.up._models import is_needed
from reference_nodes.up._site import TICK, Site
from reference_nodes.up._stock import CANNOT, on_disk

KEPT = 300.0
"""Seconds for which a model stays after its last answer, as in Ollama."""


async def keep_shelf(site: Site) -> None:
    """Know what is on the disk, also what `dsdp pull` has just brought. Until cancelled."""

    def look(named: dict[str, str]) -> dict[str, str]:
        return on_disk() | {name: model for name, model in named.items() if name in site.shelf or is_here(model)}

    while True:
        with suppress(*CANNOT):  # A model is being removed, or this machine has no packages for models.
            site.shelf = await in_thread(look, dict(site.sources))
        await trio.sleep(EVERY)
        with trio.move_on_after(SETTLE):  # Walking a large cache would take time from answers.
            while is_needed(site.node):
                await trio.sleep(TICK)


async def serve_requests(site: Site) -> None:
    """Until cancelled."""
    while True:
        await trio.sleep(TICK)
        for name in sorted(site.asked() - site.offers().keys() - {site.model}):
            if loader_of(name, site.everybody()) == site.me:
                site.loading = name
                try:
                    async with site.lock:
                        await load(site, name, site.shelf.get(name, name), ALL)
                except CANNOT as error:
                    refuse(site, name, error, SETTLE)
                finally:
                    site.loading = None


async def keep_tidy(site: Site) -> None:
    """Note which models answer, and unload those that nobody asks for. Until cancelled."""
    forwards: dict[str, int] = {}
    model, former, since = site.model, None, 0.0
    while True:
        await trio.sleep(TICK)
        now = trio.current_time()
        counts = {name: each.counters.forwards for name, each in site.cast.verifiers.items()}
        busy = {name for name, each in site.cast.verifiers.items() if each.sessions}
        site.used = {
            name: now if name in busy or count != forwards.get(name, 0) else site.used.get(name, now)
            for name, count in counts.items()
        }
        forwards, offered = counts, site.offers()
        if model != site.model:
            model, former, since = site.model, model, now
        if site.model not in offered:
            since = now
        if site.lock.locked():
            continue
        async with site.lock:
            stage = site.cast.stage and site.cast.stage.offer.name
            if stage not in (None, site.model) and stage not in offered:
                await unload(site, lambda: site.cast.stage)
            for name, used in list(site.used.items()):
                # The model before stays until the new one answers. Then it goes soon, unless somebody asks for it.
                superseded = name == former and used <= since and now > since + SETTLE
                unasked = now > used + KEPT and (name != former or since < now)
                if name != site.model and (superseded or unasked):
                    await unload(site, partial(lambda name: site.cast.targets.get(name), name))

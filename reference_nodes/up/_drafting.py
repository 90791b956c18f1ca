"""Keeps this machine's drafts in line with the model that people ask."""

from __future__ import annotations

import re
from math import inf

import trio

from dsdpmodels.base import ModelError
from dsdpmodels.files.models_store import locate
from dsdpmodels.own.portion import left_beside
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader
from dsdproto.wire.messages import ModelOffer
from reference_nodes._display.overview import Overview
from reference_nodes.draft_models import is_here, usual
from reference_nodes.healing import SETTLE, Reason
from reference_nodes.runtime.offers import LoadedDraft, load_drafter
from reference_nodes.status import status_document
from reference_nodes.up._facts import ALL
from reference_nodes.up._loading import fits, in_thread, put
from reference_nodes.up._site import TICK, Site
from reference_nodes.up._stock import CANNOT, bytes_of, capacity
from reference_nodes.up.found import Found
from reference_nodes.up.trying import first_draft, read_text
from reference_nodes.up.watching import keep_looking

REPORT_INTERVAL_S = 5.0
FOLLOW = 10.0
"""Seconds for which nobody must have asked the model that it drafts for, before it turns to another."""
LIGHT = "ngram"
"""Drafts for any model, and takes no memory."""


async def keep_drafting(site: Site) -> None:
    """Until cancelled."""
    again = -inf
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_look_on, site)
        nursery.start_soon(_report_speed, site)
        while True:
            await trio.sleep(TICK)
            if trio.current_time() < again or (offer := due(site)) is None or not site.quiet():
                continue
            try:
                await _draft_for(site, offer)
            except CANNOT as error:
                if again == -inf:
                    site.say(f"note: no drafts for {offer.name} from this machine: {error}")
                again = trio.current_time() + SETTLE
                continue
            again = -inf
            if offer.name == site.model:
                nursery.start_soon(_look_on, site)


async def _report_speed(site: Site) -> None:
    """Print what drafts and further machines contribute, after the first answer and when the verdict changes."""
    answers, reported = 0, list[str]()
    while True:
        await trio.sleep(REPORT_INTERVAL_S)
        leader = site.node.host.machine.roles.get(Role.LEADER)
        if isinstance(leader, Leader) and not leader.sessions and leader.finished != answers:
            answers, lines = leader.finished, Overview([status_document(site.node)]).speed()
            previous, reported = reported, [re.sub(r" [\d.]+ ", " ", line) for line in lines]
            for line in lines if reported != previous else ():
                site.say(f"speed    {line}")


def due(site: Site) -> ModelOffer | None:
    """The target for which it should load a draft model now, if any."""
    offers, draft = site.offers(), site.cast.draft
    if site.lock.locked() or site.loading or (site.holds != site.loaded_span() and not site.cast.targets):
        return None
    if draft is None or site.redraft:
        return offers.get(site.model or "") if _may_draft(site) else None
    idle = {name: min(facts.idle.get(name, inf) for _, facts in site.everybody()) for name in offers}
    spoken = [name for name, offer in offers.items() if offer.vocabulary_digest == draft.offer.vocabulary_digest]
    latest = min(offers, key=lambda name: idle[name], default=None)
    if latest is None or idle[latest] == inf or any(not FOLLOW <= idle[name] < inf for name in spoken):
        return None
    return None if latest in spoken or not site.follows else offers[latest]


def _may_draft(site: Site) -> bool:
    if site.terms.roles is not None:
        return Role.DRAFTER in site.terms.roles
    if not site.facts().drafts or site.cast.stage is not None:
        return False
    if site.holds is None or site.cast.draft is not None or site.terms.first:
        return True
    # A machine that was taken for faster begins to draft once it is known that it merely stands by.
    return site.measured_reason() is Reason.STANDS_BY


async def _draft_for(site: Site, offer: ModelOffer) -> None:
    wished, wish = offer.name == site.model, site.wish
    known = site.draft_for if wished and not site.redraft and site.cast.draft is None else None
    _, target = await in_thread(read_text, site.sources.get(offer.name) or known, [offer])
    name, found = await in_thread(_choose, site, target, wished)
    async with site.lock:
        site.looking.cancel()
        loaded, name = await in_thread(_load, site, name, target)
        await put(site, loaded)
    site.say(f"drafts for {offer.name} with {name}")
    if wished and wish == site.wish:
        site.draft_model, site.draft_for, site.found, site.redraft = name, target, found, False


def _choose(site: Site, target: str, wished: bool) -> tuple[str, Found | None]:
    """A draft model that is on the disk. One is fetched for the cluster's model alone, never for a request."""
    if site.terms.draft_model is not None:
        return site.terms.draft_model, None
    apart = not site.cast.targets
    if not wished:
        return next(filter(is_here, usual(target, apart=apart)), LIGHT), None
    if site.draft_model is not None and not site.redraft:
        return site.draft_model, site.found
    room = capacity() if site.holds in (None, ALL) else left_beside()
    return first_draft(target, room, site.terms.compute, apart=apart)


def _load(site: Site, name: str, target: str) -> tuple[LoadedDraft, str]:
    compute = site.terms.compute
    size = bytes_of(locate(name), compute)
    if not (fits(site, size, Role.DRAFTER) if site.holds in (None, ALL) else size <= max(left_beside(), 0)):
        if site.terms.draft_model is not None:
            raise ModelError(f"{name} has no room beside what is loaded")
        name = LIGHT
    return load_drafter(name, target, compute=compute), name


async def _look_on(site: Site) -> None:
    """For a better draft model than the one that it has, until it gets another by other ways."""

    def kept(found: Found, drafts: str) -> None:
        site.found, site.draft_model = found, drafts
        site.remember()

    if site.found is not None and site.draft_model is not None and site.cast.draft is not None:
        with trio.CancelScope() as site.looking:
            await keep_looking(site.node, site.found, site.draft_model, site.terms.compute, site.say, kept)

"""Keeps true what the owner of a cluster has asked for, beside one node that runs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import Any

import trio

from dsdpmodels.base import ModelError
from dsdproto.identity import parse_node_id
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader
from reference_nodes.healing import Reason, plan, preferred
from reference_nodes.up import _drafting, _telling
from reference_nodes.up._facts import ALL
from reference_nodes.up._holding import keep_measuring, keep_share
from reference_nodes.up._loading import in_thread
from reference_nodes.up._requested import keep_shelf, keep_tidy, serve_requests
from reference_nodes.up._site import TICK, Site
from reference_nodes.up._stock import CANNOT, checked, lasting
from reference_nodes.up._wish import Wish, handed, later
from reference_nodes.up.part import Part

FRESH = 0.2
"""Seconds for which a document is not made anew."""
LINGER = 3.0
"""Seconds for which a node keeps a role without a model. It may be about to load one, and a change drops its links."""


class Keeper:
    """The :class:`~reference_nodes.running.Upkeep` of a node.

    :param on_part: takes each new part, once the node plays it.
    :param on_survival: takes whether answers survive a machine, and a sentence on it, whenever that changes.
    """

    def __init__(self, site: Site, on_part: Callable[[Part], None], on_survival: Callable[[bool, str], None]) -> None:
        self._site, self._on_part, self._on_survival = site, on_part, on_survival
        self._reason: Reason | None = None
        self._told: tuple[dict[str, Any], float] = {}, -inf

    def document(self) -> dict[str, Any]:
        """See :class:`~reference_nodes.running.Upkeep`."""
        if trio.current_time() >= self._told[1]:  # Each HTTP response asks for it.
            self._told = _telling.document(self._site), trio.current_time() + FRESH
        return self._told[0]

    async def wish(self, model: str) -> None:
        """See :class:`~reference_nodes.running.Upkeep`."""
        site = self._site
        if site.node.identity is not None and site.node.identity.roles is not None:
            raise ModelError("this machine joined with limited roles; name another model on one that has all")
        model = site.sources.get(model) or site.shelf.get(model) or model
        if any(model in facts.shelf or model in facts.idle for _, facts in site.everybody()[1:]):
            name = model  # Another machine has it, perhaps as a folder of its own.
        else:
            name = await in_thread(checked, model)
            site.sources[name] = lasting(model)
        site.refused.pop(name, None)
        site.adopt(later(site.wish, name))
        self._told = {}, -inf

    async def run(self, wish: str | None = None) -> None:
        """Until cancelled. ``wish``: another model for the cluster, as :meth:`wish` takes it."""
        site = self._site
        handed(site.directory)  # It was meant for an earlier node.
        try:
            async with trio.open_nursery() as nursery:
                for job in (keep_share, keep_measuring, keep_shelf, keep_tidy, serve_requests, _drafting.keep_drafting):
                    nursery.start_soon(job, site)
                nursery.start_soon(site.hearing.run)
                nursery.start_soon(self._take_requests, wish)
                nursery.start_soon(self._settle)
                nursery.start_soon(self._tell_survival)
                while True:
                    self._follow()
                    self._route()
                    await trio.sleep(TICK)
        finally:
            site.cast.close()

    async def _take_requests(self, model: str | None) -> None:
        while True:
            if model is not None:
                try:
                    await self.wish(model)
                except CANNOT as error:
                    self._site.say(f"note: the cluster keeps its model: {error}")
            await trio.sleep(TICK)
            model = handed(self._site.directory)

    def _follow(self) -> None:
        """Take over the latest wish. Where nobody has one, the model that answers is the cluster's."""
        site = self._site
        wishes = [facts.wish for _, facts in site.everybody() if facts.wish is not None and facts.wish.stamp]
        offered = site.offers()
        if wishes:
            if (latest := max(wishes)) != site.wish and (site.follows or latest.model == site.model):
                site.adopt(latest)
        elif offered and site.model not in offered and site.holds is None:
            site.adopt(Wish(0, next(iter(offered))))

    def _route(self) -> None:
        """A machine that stands by sends its sessions to the best verifier, as long as that lives."""
        site = self._site
        leader = site.node.host.machine.roles.get(Role.LEADER)
        if isinstance(leader, Leader) and site.terms.roles is None:
            machines, _ = site.machines()
            order = preferred(each for each in machines if not each.fixed)
            leader.preferred = tuple(map(parse_node_id, [*order, *(each.id for each in machines if each.fixed)]))

    async def _settle(self) -> None:
        """Give up roles that it has no model for, and tell and remember what has changed."""
        site, since = self._site, trio.current_time()
        while True:
            await trio.sleep(TICK)
            now, roles = trio.current_time(), site.roles_with()
            if site.lock.locked() or site.doing or (site.holds != site.loaded_span() and not site.cast.targets):
                since = now
            elif roles != site.cast.roles:
                if now > since + LINGER and site.quiet():
                    await site.cast.change(roles=roles)
            else:
                since = now
                self._note_part()

    async def _tell_survival(self) -> None:
        """From three machines on. One that takes other roles is away for a moment, which is no news."""
        told = seen = (False, "")
        while True:
            await trio.sleep(LINGER)
            before, seen = seen, _telling.outlives(self._site)
            if told != seen == before and (told[0] or len(self._site.machines()[0]) >= _telling.VOTERS):
                told = seen
                self._on_survival(*told)

    def _note_part(self) -> None:
        site, before = self._site, self._site.part
        if site.model is None or site.holds != site.loaded_span() or site.model not in site.offers():
            return
        if (site.redraft and _drafting.due(site)) or (site.holds is None and site.me in plan(*site.machines())):
            return  # There is more to come.
        holds, drafts = site.holds, site.cast.draft is not None
        roles = site.cast.roles - {Role.CLIENT}
        if holds is None or holds[0]:  # What it has loaded for a request is no part of the next start.
            roles -= {Role.VERIFIER} if site.terms.first or site.terms.roles else {Role.VERIFIER, Role.LEADER}
        if holds is None or not holds[0]:
            roles -= {Role.STAGE}
        model = site.source(site.model) if holds is not None else site.draft_for if drafts else before.model
        layers = None if holds in (None, ALL) else "{}:{}".format(*holds or ALL)
        part = Part(tuple(sorted(roles)), model, site.draft_model if drafts else None, before.why, layers)
        # The reason that a trial gave holds until the machines have measured themselves.
        reason, known = site.measured_reason() or self._reason, self._reason
        corrected = reason != known and not site.keeps and not _drafting.due(site) and _telling.why(site) != before.why
        self._reason = reason
        if part != before or corrected:
            same = replace(part, draft_model=before.draft_model) == before and not corrected
            site.part = part if same else self._explained(part)
            site.remember()

    def _explained(self, part: Part) -> Part:
        site, part = self._site, replace(part, why=_telling.why(self._site))
        target = None if site.holds is None else part.model
        site.node.config = replace(site.node.config, target=target, layers=part.layers, draft=part.draft_model)
        self._on_part(part)
        return part

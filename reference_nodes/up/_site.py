"""What one machine of ``dsdp up`` knows while it runs: of itself, and from that and its peers, of the cluster."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from math import inf

import trio

from dsdpmodels.compute import Compute
from dsdproto.identity import node_id_text
from dsdproto.registry import Role
from dsdproto.wire.messages import ModelOffer
from reference_nodes.healing import Machine, Reason, Room, Span, Speed, Steward, plan
from reference_nodes.running import Node
from reference_nodes.runtime.holding import LoadedHead, LoadedStage
from reference_nodes.runtime.offers import Say
from reference_nodes.up._facts import ALL, Facts, asks_in, shown
from reference_nodes.up._hearing import Hearing, Peer
from reference_nodes.up._models import Loaded, LoadedModels, is_needed
from reference_nodes.up._options import keep_option
from reference_nodes.up._stock import known_everywhere
from reference_nodes.up._wish import Wish
from reference_nodes.up.found import WORTH
from reference_nodes.up.memory import Memory, keep, recall
from reference_nodes.up.part import Part

log = logging.getLogger("dsdp.up")

TICK = 0.5
"""Seconds from one look at the cluster to the next."""


@dataclass(frozen=True, slots=True)
class Terms:
    """What the owner has said about this machine."""

    first: bool
    """the cluster began here"""
    roles: tuple[Role, ...] | None
    """None: they follow from what the cluster lacks"""
    draft_model: str | None
    compute: Compute


class Site:
    """Times are of Trio's clock."""

    def __init__(self, node: Node, terms: Terms, memory: Memory, say: Say) -> None:
        assert memory.part is not None and node.identity is not None
        self.directory = node.identity.directory
        self.node, self.terms, self.say = node, terms, say
        self.me, self.cast, self.hearing = node_id_text(node.node_id), LoadedModels(node), Hearing(node)
        self.part: Part = memory.part
        self.wish, self.sources, self.found = memory.wish, dict(memory.sources), memory.found
        self.keeps, self.asked_with = memory.keeps, memory.asked
        best = memory.found and memory.found.best()
        self.draft_model = self.part.draft_model or (best.name if best and best.expected >= WORTH else None)
        """what it drafts with for the model of the wish, or would if it held no layers"""
        self.draft_for = self.part.model
        """by which the tokenizer of that model is found here"""
        self.redraft = False
        """a draft model is yet to be chosen for a new wish"""
        self.holds = self.loaded_span()
        self.room: Room | None = None
        self.layers = 1
        self.stored = False
        self.speed, self.steward = Speed(), Steward(self.me, lost=trio.current_time())
        self.shelf: dict[str, str] = {}
        self.refused: dict[str, tuple[str, float]] = {}
        """by model: why it could not be loaded, and until when nobody tries again"""
        self.used = dict.fromkeys(self.cast.targets, trio.current_time())
        self.loading: str | None = None
        self.doing: str | None = None
        self.lock = trio.Lock()
        """held from making room for a model until it serves"""
        self.looking = trio.CancelScope()
        """of the search for a better draft model"""

    # ------------------------------------------------------------ this machine

    @property
    def model(self) -> str | None:
        return None if self.wish is None else self.wish.model

    @property
    def follows(self) -> bool:
        """A machine that was told to serve another model than its cluster's stays with that."""
        return self.wish is None or self.wish.stamp > 0 or not self.keeps or self.holds is None

    def source(self, name: str) -> str | None:
        """By which this machine finds the files of a model that is served as ``name``."""
        return self.sources.get(name) or self.shelf.get(name) or (name if known_everywhere(name) else None)

    def piece(self) -> Loaded | None:
        """What it has loaded of the model of the wish."""
        stage = self.cast.stage
        if stage is not None and stage.offer.name == self.model:
            return stage
        return self.cast.targets.get(self.model or "")

    def loaded_span(self) -> Span | None:
        piece = self.piece()
        if isinstance(piece, LoadedHead | LoadedStage):
            layers = (piece.own if isinstance(piece, LoadedHead) else piece.offer).layers
            assert layers is not None
            return layers[0], layers[1]
        return None if piece is None else ALL

    def roles_with(self, *more: Role) -> set[Role]:
        """Those that its models call for. Every machine votes, and is a client so that it is linked to all others."""
        if self.terms.roles is not None:
            return self.cast.roles
        cast = self.cast
        has = {Role.VERIFIER: cast.targets, Role.STAGE: cast.stage, Role.DRAFTER: cast.draft}
        roles = {Role.CLIENT, Role.VOTER, *more, *(role for role, loaded in has.items() if loaded)}
        return roles | ({Role.LEADER} if self.terms.first or Role.VERIFIER in roles else set())

    def refusal(self, name: str) -> str | None:
        why, until = self.refused.get(name, ("", -inf))
        return why if trio.current_time() < until else None

    def facts(self) -> Facts:
        now, fixed = trio.current_time(), self.terms.roles is not None
        whole = self.holds in (None, ALL) and (not fixed or Role.VERIFIER in self.cast.roles)
        refused = {name: why for name in self.refused if (why := self.refusal(name))}
        return Facts(
            wish=self.wish,
            follows=self.follows,
            layers=self.layers,
            holds=self.holds,
            ready=self.holds == self.loaded_span(),
            room=Room() if self.model in refused else self.room,
            keeps=self.keeps,
            fixed=fixed,
            drafts=self.redraft or self.draft_model is not None,
            stored=self.stored,
            seconds=0.0 if fixed else self.speed.seconds,
            busy=is_needed(self.node),
            idle={name: round(now - self.used.get(name, now), 1) for name in self.cast.targets},
            loading=self.loading,
            shelf=tuple(name for name in self.shelf if whole and name not in refused),
            refused=refused,
            api=self.node.api,
        )

    def adopt(self, wish: Wish) -> None:
        """From now on. What it holds of the model before stays until nobody asks for it."""
        before, self.wish = self.wish, wish
        if before is None or before.model != wish.model:
            self.holds, self.room, self.layers = self.loaded_span(), None, 1
            self.speed, self.steward = Speed(), Steward(self.me)
            if before is not None and before.stamp:
                self.keeps = self.keeps and (self.terms.first or self.terms.roles is not None)
                self.redraft, self.found = True, None
                self._keep_option(self.source(wish.model))
        self.remember()

    def _keep_option(self, model: str | None) -> None:
        """A kept ``--model`` names the new model, or it would bring the old one back at the next start."""
        if self.asked_with is not None and self.asked_with.get("model") is not None:
            self.asked_with = {**self.asked_with, "model": model}
            keep_option(self.directory, "model", model)

    def remember(self) -> None:
        """For the next start."""
        peers = recall(self.directory).peers
        memory = Memory(self.part, peers, self.found, self.wish, self.sources, self.keeps, self.asked_with)
        try:
            keep(self.directory, memory)
        except OSError as error:  # The node goes on all the same.
            log.warning("the next start will not know what this machine does now: %s", error)

    # ------------------------------------------------------------ the cluster

    def everybody(self) -> list[tuple[str, Facts]]:
        """The machines of ``dsdp up`` by id, this one first."""
        others = [(node_id_text(peer.hello.node_id), peer.facts) for peer in self.hearing.peers]
        return [(self.me, self.facts()), *((name, facts) for name, facts in others if facts is not None)]

    def machines(self) -> tuple[list[Machine], int]:
        """Those that vote or hold some of the model of the wish, this one first; and how many layers the model has."""
        known = [(self.me, self.facts())]
        for peer in self.hearing.peers:
            facts = self._about_model(peer)
            if facts.holds is not None or Role.VOTER in peer.hello.roles:
                known.append((node_id_text(peer.hello.node_id), facts))
        layers = max(max(facts.layers, *(facts.holds or ALL)) for _, facts in known)
        return [facts.machine(name, layers) for name, facts in known], layers

    def _about_model(self, peer: Peer) -> Facts:
        facts = peer.facts
        if facts is not None and facts.wish is not None and facts.wish.model == self.model:
            return facts
        offered = shown(peer.hello, peer.document or {}, self.model or "")
        coming = facts is not None and facts.follows and self.wish is not None and self.wish.stamp > 0
        return replace(offered, room=None) if peer.document is None or coming else offered

    def measured_reason(self) -> Reason | None:
        """Why this machine holds the whole model, once the speed of all that do is known."""
        machines, layers = self.machines()
        share = plan(machines, layers).get(self.me)
        measured = all(each.seconds is not None for each in machines if each.holds == (0, layers))
        return share.reason if share is not None and self.holds == ALL and measured else None

    def offers(self) -> dict[str, ModelOffer]:
        """The targets that answer now, by name."""
        hellos = [self.node.hello, *(peer.hello for peer in self.hearing.peers)]
        return {offer.name: offer for hello in hellos for offer in hello.models if offer.role == Role.VERIFIER}

    def asked(self) -> set[str]:
        """Models that somebody waits for."""
        return {*self.node.asks, *(name for peer in self.hearing.peers for name in asks_in(peer.document or {}))}

    def quiet(self) -> bool:
        """No answer is under way on any machine, as far as one has heard."""
        return not any(facts.busy for _, facts in self.everybody())

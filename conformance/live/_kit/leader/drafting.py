"""The leader's side of a draft channel: numbers every node that the drafter sends."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from typing import Any

import trio

from conformance.live._kit.other_models import PERIOD, choose_model
from conformance.live._kit.peer import Peer
from conformance.live._kit.sessions import Model, Prefix, Session
from conformance.verdict import Failed, Silence, Unsupported
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Advance, Attach, Attached, Detach, Error, Propose

SHORT, SOON = 0.2, 0.4
"""Seconds to wait for a drafter that has not proposed anything in this run, and for one that may have nothing to say
before the text comes back."""
CREDIT_AT_MOST = 64
"""No drafter of these cases is given more."""
QUIET = 0.3
"""Seconds in which a drafter that has something to say would say it; only ever used to show that nothing comes."""


@dataclass
class Attachment:
    """One session at one drafter, in one channel. ``session`` holds the *announced* prefix."""

    peer: Peer
    channel: int
    session: Session
    credit: int
    width: int
    model: Model
    nodes: list[Prefix] = field(default_factory=list)
    """the whole prefix that each numbered node stands for; number 1 comes first (clause D-4)"""
    messages: list[Propose] = field(default_factory=list)
    greatest: int = 0

    def __post_init__(self) -> None:
        self.greatest = self.credit
        self._names = {(self.session.position, self.session.short): self.session.tokens}

    def announce(self) -> None:
        """The prefix of the session has been announced: from now on a base may have its name."""
        self._names[(self.session.position, self.session.short)] = self.session.tokens

    @property
    def ahead(self) -> list[Prefix]:
        """Nodes ahead of the announced prefix and on its path."""
        root = self.session.tokens
        return [node for node in self.nodes if len(node) > len(root) and node[: len(root)] == root]

    @property
    def outstanding(self) -> int:
        """Nodes that count against the credit (clause D-6)."""
        return len(self.ahead)

    @property
    def depth(self) -> int:
        """How many tokens in a row are outstanding, at most."""
        return max(map(len, self.ahead), default=self.session.position) - self.session.position

    async def propose(self) -> Propose:
        """The next PROPOSE, which has to be legal.

        Raises Unsupported where the testee never drafted anything, since to propose at all is a SHOULD (clause D-16),
        and where a model that is not TM-1 has nothing to say: its guesses are its own affair.
        """
        site = self.peer.site
        while True:
            within = SHORT if site is not None and site.drafts is False else SOON if self._looks_up else None
            try:
                message = await self.peer.expect(Propose, self.channel, "D-7", within=within)
            except Silence as silence:
                if self._looks_up and self.session.position + 2 * PERIOD < self.end:
                    await self.follow_target(PERIOD)  # the text comes back: there is something to find in it
                    continue
                if site is not None and not site.drafts and not self.nodes:
                    site.drafts = False
                    raise Unsupported("the drafter proposes nothing; proposing is only a SHOULD (D-16)") from None
                if self._looks_up:
                    raise Unsupported("no draft to check: the drafter has none, which is legal (D-11)") from None
                found = silence.finding
                raise Failed("D-16", found.said, found.wanted, found.got, timed=True) from None
            if site is not None:
                site.drafts = True
            self.book(message)
            return message

    @property
    def end(self) -> int:
        """The position at which the stream ends at the latest."""
        return len(self.session.prompt) + self.session.contract.max_tokens

    @property
    def _looks_up(self) -> bool:
        """Whether the drafter may need a text that comes back to have a guess."""
        return not self.model.known

    async def chance(self) -> None:
        """Wait for the first nodes, in a case that needs none."""
        with contextlib.suppress(Unsupported):
            await self.gather(1)

    async def works(self, count: int = 1) -> None:
        """The drafter proposes, or, where it does not, is there and follows."""
        try:
            await self.gather(count)
        except Unsupported:
            await self.advance(self.session.ahead(1))
            await self.peer.alive("H-2")
            await self.take_waiting()

    async def follows(self) -> None:
        """The drafter knows where the prefix is, which it shows without a proposal too: an ADVANCE that fits is taken,
        and one that is a token off is refused (clause D-7). That ends the channel."""
        await self.advance(self.session.ahead(2))
        await self.peer.alive("H-2")
        await self.take_waiting()
        wrong = Advance(position=self.session.position + 2, ref=0, tokens=self.session.ahead(1))
        await self.peer.send(wrong, self.channel, "its position is one too high")
        await self.refused("D-7", ErrorCode.ADVANCE_INVALID)

    async def refused(self, clause: str, *codes: ErrorCode) -> Error:
        """As Peer.refused, but proposals may still be on their way: as many as there is credit for."""
        nodes = 0
        while True:
            arrival = await self.peer.anything(self.channel, clause, "ERROR")
            if not isinstance(arrival.message, Propose):
                self.peer.put_back(arrival)
                return await self.peer.refused(self.channel, clause, *codes)
            nodes += len(arrival.message.tokens)
            if nodes > CREDIT_AT_MOST:
                raise Failed(clause, "the drafter ignores an invalid message", "ERROR", arrival.message)

    async def gather(self, count: int) -> None:
        """Until that many nodes are outstanding."""
        while self.outstanding < count:
            await self.propose()

    async def take_waiting(self) -> None:
        """What has come already."""
        while self.peer.waiting(self.channel):
            self.book(await self.peer.expect(Propose, self.channel, "D-7"))

    def book(self, message: Propose) -> None:
        """Number the nodes of one PROPOSE, unless the referee has rejected it."""
        self.peer.check_channel(self.channel)
        # The referee no longer follows a link that the script has ended or garbled.
        paths: list[Prefix] = [self._names.get((message.position, message.base), ())]
        for token, parent in zip(message.tokens, message.parents or range(len(message.tokens))):
            paths.append((*paths[parent], token))
        self.nodes += paths[1:]
        digests = {}
        for path in paths[1:]:
            digests[path] = self.session.digest_of(path)[:16]
            self._names[(len(path), digests[path])] = path
        self.messages.append(message)

    async def advance(
        self, tokens: Prefix, *, ref: int | None = None, credit: int | None = None, window: int | None = None
    ) -> None:
        """Announce that the verified prefix grew by ``tokens``; ``ref`` is the deepest node unless one is given."""
        root = self.session.tokens
        path = (*root, *tokens)
        if ref is None:
            fitting = [n for n, node in enumerate(self.nodes, 1) if len(node) > len(root) and path[: len(node)] == node]
            ref = max(fitting, key=lambda n: len(self.nodes[n - 1]), default=0)
        rest = path[len(self.nodes[ref - 1]) :] if ref else tokens
        self.session.extend(tokens)
        self.announce()
        if credit is not None:
            self.credit = credit
            self.greatest = max(self.greatest, credit)
        message = Advance(position=len(path), ref=ref, tokens=tuple(rest), credit=credit, window=window)
        await self.peer.send(message, self.channel)

    async def follow_target(self, steps: int = 1) -> None:
        """ADVANCE along what the target says."""
        await self.advance(self.session.ahead(steps))

    async def detach(self, reason: int = 0) -> None:
        await self.peer.send(Detach(reason=reason), self.channel)


async def attach(
    peer: Peer,
    session: Session,
    model: Model,
    *,
    credit: int = 16,
    window: int = 4,
    width: int = 1,
    domain: bytes | None = None,
    cache_domain: bytes | None = None,
    retention_s: int | None = None,
) -> Attachment:
    """Open a draft channel for ``session``. Without TREES, the width is 1 (section 20.5)."""
    if Feature.TREES not in peer.features:
        width = 1
    message = Attach(
        session=session.id,
        contract=session.contract,
        committed=tuple(session.committed),
        credit=credit,
        window=window,
        width=width,
        domain=domain,
        cache_domain=cache_domain,
        retention_s=retention_s,
    )
    if peer.site is not None:
        await peer.site.limit.reserve(peer)
    channel = await peer.open(message)
    attached = await peer.expect(Attached, channel, "D-14")
    return Attachment(peer, channel, session, credit, width, drafts_with(peer, attached, model))


def drafts_with(peer: Peer, attached: Attached, model: Model) -> Model:
    """The model that ATTACHED names: any of this vocabulary that HELLO offers (clause D-2)."""
    assert peer.their is not None
    fitting = [
        offer
        for offer in peer.their.models
        if offer.role == Role.DRAFTER and (offer.vocabulary_size, offer.vocabulary_digest) == (model.v, model.digest)
    ]
    found = choose_model([offer for offer in fitting if offer.name == attached.model], Role.DRAFTER)
    for channel in peer.history.rejected:
        peer.check_channel(channel)
    assert found is not None
    return found


async def read_until_idle(work: Attachment, rounds: int = 2) -> None:
    """Take what the drafter sends until it is silent."""
    while True:
        with trio.move_on_after(work.peer.trial.seconds(QUIET)):
            arrival = await work.peer.next(work.channel)
            if arrival is None or not isinstance(arrival.message, Propose):
                got = arrival.message if arrival else work.peer.ended
                raise Failed("D-1", "a drafter sends an unexpected message", "PROPOSE", got)
            work.book(arrival.message)
            continue
        return


def attach_of(session: Session, **changes: Any) -> Attach:
    values: dict[str, Any] = {"credit": 16, "window": 4, "width": 1, **changes}
    return Attach(session=session.id, contract=session.contract, committed=tuple(session.committed), **values)

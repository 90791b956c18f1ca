"""Step a leader through a session round by round: each VERDICT is withheld until the case releases it.

A case therefore knows the leader's verified prefix when a proposal arrives, however slow the machine is. The first
VERIFY has no drafts, so the first step is one token.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import trio

from conformance.live import hands as mocks
from conformance.live.hands import DraftSession
from conformance.live.hands import VerifierHand as MockVerifier
from conformance.live.peer import Peer, described
from conformance.live.sessions import Session, of_contract
from conformance.live.streams import Stream, open_stream, solo_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Failed, Silence, Skipped
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Advance, Attach, Attached, Close, Detach, End, Error, Propose, Stats

Prefix = tuple[int, ...]
WASTE_CAUSES = ("stale", "wrong", "late", "duplicate", "too_deep", "evicted", "orphan", "unverified")
"""Reasons why a draft token was discarded, in the order of the spec's "waste causes" registry."""
SHORT_WAIT_S = 0.2  # Seconds to wait for ATTACH from a leader that did not attach a late drafter before.
LIKELY_SCORE = 4
"""A quantized negative log-probability that is low enough for the leader to verify the draft token."""


@dataclass
class ScriptedDrafter:
    """A mock drafter that sends only what the case tells it to."""

    state: DraftSession
    max_credit: int
    """The highest flow control limit, in outstanding draft tokens, that the leader has announced."""
    error: Error | None = None

    @property
    def peer(self) -> Peer:
        return self.state.peer

    @property
    def credit_left(self) -> int:
        """Number of further draft tokens that the leader must accept (clause D-6)."""
        return self.max_credit - self.state.outstanding

    async def say(self, message: Any, *, wild: bool = False) -> None:
        """Send a message and wait until the leader has processed it. ``wild`` marks it as deliberately invalid."""
        await self.peer.send(message, self.state.channel, wild=wild)
        await self.receive_pending()

    async def answer(self) -> None:
        """Accept the leader's ATTACH."""
        await self.say(Attached(model=self.peer.hello.models[0].name))

    def proposal(
        self, base: Prefix, tokens: Prefix, parents: Prefix | None = None, score: int = LIKELY_SCORE
    ) -> Propose:
        """Build the next PROPOSE, a draft tree that continues ``base``, and number its nodes (clause D-4)."""
        paths = [base]
        for token, parent in zip(tokens, parents or range(len(tokens))):
            paths.append((*paths[parent], token))
        self.state.nodes += paths[1:]
        return Propose(
            position=len(base),
            base=self.state.session.digest_of(base)[:16],
            tokens=tokens,
            parents=None if parents is None else bytes(parents),
            scores=bytes([score]) * len(tokens) if Feature.SCORES in self.peer.features else None,
        )

    async def propose(
        self, base: Prefix, tokens: Prefix, parents: Prefix | None = None, score: int = LIKELY_SCORE
    ) -> None:
        await self.say(self.proposal(base, tokens, parents, score))

    async def propose_at_position(self, base: Prefix, position: int, tokens: Prefix) -> None:
        """Send PROPOSE with the digest of ``base`` but a wrong position. Its tokens are numbered but invalid."""
        message = replace(self.proposal(base, tokens), position=position)
        self.state.nodes[-len(tokens) :] = [()] * len(tokens)
        await self.say(message)

    async def receive_pending(self) -> None:
        """Process everything that the leader has sent so far."""
        await self.peer.alive("H-2")
        while self.peer.waiting(self.state.channel):
            await self._next()

    async def receive_until(self, position: int) -> None:
        """Wait until the leader has announced ``position`` or closed the channel. Sends no PING (clause C-11)."""
        while self.error is None and self.state.detached is None and self.state.session.position < position:
            await self._next()

    async def wait_closed(self) -> None:
        """Wait until the leader has closed the channel."""
        while self.error is None and self.state.detached is None:
            await self._next()

    async def _next(self) -> None:
        arrival = await self.peer.anything(self.state.channel, "L-13", "DETACH")
        self.peer.check_channel(self.state.channel)
        match arrival.message:
            case Advance() as advance:
                self.state.take(advance)
                self.max_credit = max(self.max_credit, self.state.credit)
            case Detach(reason=reason):
                self.state.detached = reason
            case Error() as error:
                self.error = error

    def require_credit(self, nodes: int) -> None:
        """Raise Skipped if fewer than ``nodes`` of credit are left."""
        if self.credit_left < nodes:
            raise Skipped(
                f"the case must propose {nodes} more draft tokens, but the leader allows only {self.credit_left}"
            )

    async def leave(self, last: Detach | Error) -> None:
        await self.say(last)
        self.state.detached = last.reason if isinstance(last, Detach) else -1

    async def refused(self, clause: str, *codes: ErrorCode) -> None:
        """Check that the leader closes this channel with one of ``codes`` and keeps the link."""
        self.peer.trial.referee.mocks.expect_error(self.peer.history, self.state.channel)
        with trio.move_on_after(self.peer.trial.seconds()):
            await self.wait_closed()
        if self.error is None or self.error.code not in codes:
            wanted = " or ".join(code.name for code in codes)
            got = "no ERROR" if self.error is None else described(self.error)
            raise Failed(clause, "a drafter's violation is not refused with the required code", wanted, got)
        await self.peer.alive("E-3")


@dataclass
class SteppedSession:
    """A session that the case advances one verdict at a time. ``verified`` holds the verified prefix."""

    t: LiveHarness
    verified: Session
    verifier: MockVerifier = field(init=False)
    stream: Stream = field(init=False)
    drafters: list[ScriptedDrafter] = field(default_factory=list)
    accepted: int = 0
    """Number of draft nodes that verdicts have accepted."""

    @property
    def root(self) -> Prefix:
        return self.verified.tokens

    async def begin(self, origins: bool) -> None:
        """Connect a mock verifier that withholds its verdicts, open the session, and wait for the first VERIFY."""
        self.verifier = await mocks.verifier(self.t, self.verified.model, allowed=0)
        self.stream = await open_stream(self.t, replace(self.verified, committed=[]), origins=origins)
        await self.stream.start()
        await self.verifier.until(lambda: bool(self.verifier.requests), "L-6", "no VERIFY without drafters")

    async def drafter(self, *, answers: bool = True) -> ScriptedDrafter:
        """Connect another drafter and wait for its ATTACH."""
        model = self.verified.model.drafter(60_000, len(self.drafters) + 1)
        peer = await self.t.connect(Role.DRAFTER, models=(model.offer(),))
        channel, attach = await self._late_attach(peer)
        session = of_contract(attach.session, attach.contract, model.target)
        session.extend(attach.committed)
        drafter = ScriptedDrafter(DraftSession(peer, channel, attach, session, attach.credit), attach.credit)
        self.drafters.append(drafter)
        if answers:
            await drafter.answer()
        return drafter

    async def _late_attach(self, peer: Peer) -> tuple[int, Attach]:
        """Wait for ATTACH in mid-stream. That is only a SHOULD, so a leader that never sends it is not retried."""
        site = self.t.site
        await peer.alive("H-2")
        try:
            opened = await peer.opening(Attach, "L-12", within=SHORT_WAIT_S if site.attaches_late is False else None)
        except Silence:
            if site.attaches_late:
                raise
            site.attaches_late = False
            raise Skipped("this case needs a leader that attaches drafters in mid-stream (L-12)") from None
        site.attaches_late = True
        return opened

    async def step(self, count: int = 1) -> None:
        """Release a VERDICT and wait for the next VERIFY, ``count`` times. The stream must not end meanwhile."""
        for _ in range(count):
            await self.release()
            for drafter in self.drafters:
                await drafter.receive_pending()

    async def release(self) -> None:
        """Like one :meth:`step`, without waiting for the drafters."""
        requests = self.verifier.requests
        request = requests[-1]
        walked = self.verified.walk(request.tokens, None if request.parents is None else tuple(request.parents))
        self.verified.extend(walked.tokens)
        self.accepted += len(walked.tokens) - (walked.own is not None)
        self.verifier.step()
        await self.verifier.until(lambda: requests[-1].position == len(self.root), "L-6", "no further VERIFY")

    async def close(self, clause: str = "D-9") -> End:
        """End the session. Fail with ``clause`` if a drafter that was still attached got an ERROR."""
        stream = self.stream
        await stream.peer.send(Close(), stream.channel)
        while not isinstance(message := (await stream.peer.anything(stream.channel, "S-15", "END")).message, End):
            stream.take(message)
        for drafter in self.drafters:
            await drafter.wait_closed()
            if drafter.error is not None:
                raise Failed(clause, "a conforming drafter is refused", "DETACH", described(drafter.error))
        return message

    async def final_stats(self) -> Stats:
        """End the session and return its `stats`, which must add up. Raise Skipped if END has none."""
        stats = (await self.close()).stats
        if stats is None or len(stats.waste) < len(WASTE_CAUSES):
            raise Skipped("cannot check draft token counts: the leader's END lacks `stats` or some `waste` counters")
        drafted = sum(len(drafter.state.nodes) for drafter in self.drafters)
        if (stats.drafted, stats.accepted + sum(stats.waste)) != (drafted, drafted):
            reason = "`stats` does not count each drafted token exactly once"
            raise Failed("TRIE-9", reason, f"{drafted} drafted, and as many accepted or wasted", described(stats))
        return stats


async def start_stepped_session(t: LiveHarness, *, origins: bool = False) -> SteppedSession:
    """Start a session and wait for its first VERIFY."""
    t.trial.referee.mocks.allow("D-10")  # A leader must tolerate any base (clause D-9).
    session = SteppedSession(t, solo_session(t, max_tokens=400))
    await session.begin(origins)
    return session

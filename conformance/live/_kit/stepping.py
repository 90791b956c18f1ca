"""Step a leader through a session round by round: each VERDICT is withheld until the case releases it.

A case therefore knows the leader's verified prefix when a proposal arrives, however slow the machine is. The first
VERIFY has no drafts, so the first step is one token.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from conformance.live._kit.client import Stream, open_stream, solo_session
from conformance.live._kit.drafter import DraftSession
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.sessions import Prefix, Session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.verdict import Failed, Silence, Skipped
from dsdproto.registry import Role
from dsdproto.wire.messages import Attach, Close, End, Stats

WASTE_CAUSES = ("stale", "wrong", "late", "duplicate", "too_deep", "evicted", "orphan", "unverified")
"""Reasons why a draft token was discarded, in the order of the spec's "waste causes" registry."""
SHORT_WAIT_S = 0.2  # Seconds to wait for ATTACH from a leader that did not attach a late drafter before.


@dataclass
class SteppedSession:
    """A session that the case advances one verdict at a time. ``verified`` holds the verified prefix."""

    t: LiveHarness
    verified: Session
    verifier: MockVerifier = field(init=False)
    stream: Stream = field(init=False)
    drafters: list[DraftSession] = field(default_factory=list)
    accepted: int = 0
    """Number of draft nodes that verdicts have accepted."""

    @property
    def root(self) -> Prefix:
        return self.verified.tokens

    async def begin(self, origins: bool) -> None:
        """Connect a mock verifier that withholds its verdicts, open the session, and wait for the first VERIFY."""
        self.verifier = await mock_verifier(self.t, self.verified.model, allowed=0)
        self.stream = await open_stream(self.t, replace(self.verified, committed=[]), origins=origins)
        await self.stream.start()
        await self.verifier.until(lambda: bool(self.verifier.requests), "L-6", "no VERIFY without drafters")

    async def drafter(self, *, answers: bool = True) -> DraftSession:
        """Connect another drafter and wait for its ATTACH."""
        model = self.verified.model.drafter(60_000, len(self.drafters) + 1)
        peer = await self.t.connect(Role.DRAFTER, models=(model.offer(),))
        channel, attach = await self._late_attach(peer)
        drafter = DraftSession.of(peer, channel, attach, model.target)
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
            await drafter.receive_until()
            if drafter.error is not None:
                raise Failed(clause, "a conforming drafter is refused", "DETACH", described(drafter.error))
        return message

    async def final_stats(self) -> Stats:
        """End the session and return its `stats`, which must add up. Raise Skipped if END has none."""
        stats = (await self.close()).stats
        if stats is None or len(stats.waste) < len(WASTE_CAUSES):
            raise Skipped("cannot check draft token counts: the leader's END lacks `stats` or some `waste` counters")
        drafted = sum(len(drafter.nodes) for drafter in self.drafters)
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

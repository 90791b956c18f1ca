"""A leader's mock peers in randomized scenarios: verifiers and drafters that join, leave, fail, hang and return."""

from __future__ import annotations

import trio

from conformance.live._kit.drafter import DraftSession, MockDrafter, Style, honest, lying, mock_drafter, silent
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import Peer
from conformance.live._kit.random_scenario import FEATURES, RandomScenario, act
from conformance.live._kit.sessions import Session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.reach.pki import Identity
from dsdproto.registry import DetachReason, ErrorCode
from dsdproto.wire.messages import Detach, Error, Verdict, Verify

DRAFT_WAIT_S = 0.15
"""Seconds for a drafter's tokens to enter a stream."""
SHORT_HEARTBEAT_MS = 400
"""Heartbeat interval in milliseconds of a peer that will hang. The leader detects that after four intervals."""


class MockPeerScenario(RandomScenario):
    """Base scenario for a leader. A run draws `@act` methods at random, by weight.

    Each returns a line for the action log, or None if it does not apply.

    Verifiers are slow until the last action, so that events happen mid-stream.
    """

    def __init__(self, t: LiveHarness) -> None:
        super().__init__(t.trial)
        self.t = t
        self.model = t.own_model()
        self.verifiers: list[MockVerifier] = []
        self.drafters: list[MockDrafter] = []
        self.away: list[Identity] = []
        """Identities of disconnected drafters, which may reconnect."""
        self.told = False
        """Whether all actions have run. Verifiers then answer without delay."""
        self.verdicts = trio.Lock()
        """While an action holds this lock, no verdict is sent."""

    async def begin(self) -> None:
        await self.t.bystander()  # An idle peer, which the node must keep pinging.
        await self.verifier()

    async def end(self) -> None:
        """Remove the verifiers' delay, so that the remaining streams finish quickly."""
        self.told = True

    # ------------------------------------------------------------ verifiers

    async def verifier(self, profile: bytes | None = None, **hello: object) -> MockVerifier:
        """Connect a mock verifier that delays each verdict, and sends none once it is made to hang.

        :param profile: the digest of its numeric profile.
        """
        delay_s = self.rng.choice((0.01, 0.02, 0.04))

        async def delay_verdict(
            mock: MockVerifier, channel: int, _: Session, __: Verify, verdict: Verdict
        ) -> Verdict | None:
            if mock.peer.manual:
                await trio.sleep_forever()
            await trio.sleep(0 if self.told else delay_s)
            if self.verdicts.locked():
                async with self.verdicts:
                    pass
            return verdict if channel in mock.peer.channels.open else None

        connect = {"features": self.rng.choice(FEATURES), **hello}
        mock = await mock_verifier(self.t, self.model, connect=connect, twist=delay_verdict, profile=profile)
        self.verifiers.append(mock)
        return mock

    @act(3)
    async def verifier_changes(self) -> str:
        """Replace a verifier, either before it disconnects or soon after."""
        old = self.verifiers.pop(self.rng.randrange(len(self.verifiers)))
        late = self.rng.random() < 0.4
        if not late:
            await self.verifier()
        how = await self.gone(old.peer)
        if late:
            if self.rng.random() < 0.5:  # Meanwhile, only a verifier with another profile is available.
                await self.verifier(self.rng.randbytes(32))
                self.verifiers.pop()  # It stays connected for the sessions that start on it.
            await trio.sleep(self.rng.uniform(0.05, 0.5))
            await self.verifier()
        return f"a verifier {how}, another one comes{' later' if late else ' before'}"

    async def gone(self, peer: Peer) -> str:
        """Disconnect the peer, abruptly or with GOODBYE. Return a verb for the action log."""
        if self.rng.random() < 0.5:
            await peer.hang_up()
            return "dies"
        await peer.leave()
        return "leaves"

    @act(2)
    async def verifier_fails(self) -> str | None:
        """Send COMPUTE_FAILED for one session, and keep the link."""
        mock = self.rng.choice(self.verifiers)
        candidates = [number for number in mock.peer.channels.open if number]
        if not candidates:
            return None
        if len(self.verifiers) < 2:
            await self.verifier()
        failed = Error(code=ErrorCode.COMPUTE_FAILED, clause="V-8", text="the model fails, says the suite")
        await mock.peer.send(failed, self.rng.choice(candidates))
        return "a verifier's model fails for one session"

    @act(1)
    async def verifier_hangs(self) -> str:
        """Make the only verifier hang with its link up, so that only heartbeats can reveal it."""
        hanging = await self.verifier(heartbeat_ms=SHORT_HEARTBEAT_MS)
        for other in [mock for mock in self.verifiers if mock is not hanging]:
            self.verifiers.remove(other)
            await other.peer.leave()
        await trio.sleep(0.1)
        self.verifiers.remove(hanging)
        hanging.peer.manual = True  # Stop answering PING automatically.
        await self.verifier()
        return "the verifier falls silent, and another one comes"

    @act(2)
    async def neighbour_restarts(self) -> str:
        """Restart a peer: its old link is still up when the new instance connects (clause C-14)."""
        candidates: list[MockVerifier | MockDrafter] = [*self.verifiers, *self.drafters]
        old = self.rng.choice(candidates)
        identity = old.peer.identity
        old.peer.manual = True
        if isinstance(old, MockVerifier):
            self.verifiers.remove(old)
            await self.verifier(identity=identity)
        else:
            self.drafters.remove(old)
            connect = {"identity": identity, "features": self.rng.choice(FEATURES)}
            self.drafters.append(await mock_drafter(self.t, old.model, connect=connect))
        await trio.sleep(0.2)
        await old.peer.hang_up()
        return f"a {'verifier' if isinstance(old, MockVerifier) else 'drafter'} is started again"

    # ------------------------------------------------------------ drafters

    @act(5)
    async def drafter_comes(self) -> str | None:
        """Connect a new or returning drafter, which proposes normally, wrongly, not at all, or only for a while."""
        if len(self.drafters) >= 4:
            return None
        behavior = self.rng.choice((honest, honest, lying, silent, self._falls_silent(), self._leaves()))
        returning = self.away.pop() if self.away and self.rng.random() < 0.6 else None
        connect = {"features": self.rng.choice(FEATURES), **({"identity": returning} if returning is not None else {})}
        model = self.model.drafter(52429, self.rng.randrange(1, 9))
        self.drafters.append(await mock_drafter(self.t, model, behavior, connect=connect))
        return f"a drafter comes{' back' if returning else ''} ({behavior.__name__.strip('_')})"

    def _falls_silent(self) -> Style:
        """Return a drafter behavior that stops proposing after a few draft tokens, but stays attached."""
        last = self.rng.randint(1, 4)

        async def falls_silent(mock: MockDrafter, session: DraftSession) -> None:
            if len(session.nodes) < 4 * last:
                await honest(mock, session)

        return falls_silent

    def _leaves(self) -> Style:
        """Return a drafter behavior that sends DETACH after a few draft tokens."""
        last = self.rng.randint(1, 4)

        async def leaves(mock: MockDrafter, session: DraftSession) -> None:
            if session.channel not in session.peer.channels.open:
                return
            if len(session.nodes) < 4 * last:
                await honest(mock, session)
            else:
                await session.peer.send(Detach(reason=DetachReason.LEAVING), session.channel)

        return leaves

    @act(3)
    async def drafter_goes(self) -> str | None:
        if not self.drafters:
            return None
        mock = self.drafters.pop(self.rng.randrange(len(self.drafters)))
        how = await self.gone(mock.peer)
        self.away.append(mock.peer.identity)
        return f"a drafter {how}"

    @act(3)
    async def drafters_follow_each_other(self) -> str:
        """Replace one useful drafter with another in mid-stream."""
        for mock in self.drafters:
            await self.gone(mock.peer)
        self.drafters = []
        for number in (1, 2):
            drafter = await mock_drafter(self.t, self.model.drafter(60_000, number))
            await trio.sleep(DRAFT_WAIT_S)
            if number == 1:
                await self.gone(drafter.peer)
            else:
                self.drafters.append(drafter)
        return "a drafter helps and goes, and the next one helps"

    @act(2)
    async def time_passes(self) -> str:
        seconds = self.rng.uniform(0.02, 0.4)
        await trio.sleep(seconds)
        return f"{1000 * seconds:.0f} ms pass"

"""What cases of rung 3 are given: one live testee, to be dialed as often as a case likes, as whoever it likes.

Cases run side by side against one node. They do not disturb each other because each has identities, sessions and, where
it brings models of its own, a vocabulary of its own: a leader under test then never gives one case's drafter a
session of another. What cannot be kept apart so (who votes) is done one case at a time, see :meth:`LiveHarness.alone`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import trio

from conformance._formatting import shown
from conformance.case import ALONE
from conformance.live._kit.final_checks import refereed
from conformance.live._kit.hello import hello_of
from conformance.live._kit.other_models import choose_model
from conformance.live._kit.peer import Peer
from conformance.live._kit.session_limit import SessionLimit
from conformance.live._kit.sessions import Model, Session, make_session
from conformance.reach.dial import Dial, Refused, Unreachable, why
from conformance.reach.pki import Identity
from conformance.trial import Trial
from conformance.verdict import Failed, Inconclusive, Silence, Skipped, Unsupported
from dsdproto.errors import PeerError
from dsdproto.registry import ALPN, Role
from dsdproto.wire.codec import decode_message
from dsdproto.wire.frames import FrameDecoder
from dsdproto.wire.messages import Hello, ModelOffer

NEIGHBOURS = {
    Role.CLIENT: Role.LEADER,
    Role.LEADER: Role.CLIENT,
    Role.DRAFTER: Role.LEADER,
    Role.VERIFIER: Role.LEADER,
    Role.VOTER: Role.LEADER,
    Role.STAGE: Role.VERIFIER,
}
"""Role under test -> the neighbour that opens its channels, or is opened one by it."""
HAPPY_PATHS: dict[Role, Callable[[LiveHarness], Awaitable[None]]] = {}
"""Filled by :mod:`conformance.live._kit.happy`, whose mocks need this module."""
OWN_VOCABULARIES = range(1024, 1 << 16, 4)


BYSTANDER_MS = 300
KNOCK = 12.0
"""Seconds within which a testee is expected to dial again."""
HELLO_SECONDS = 10.0
"""For the first words of a node that has just been started."""
NO_PROTOCOL = "NO_APPLICATION_PROTOCOL"
SETTLE = 0.1
"""Seconds for the testee to notice that connections are closed."""


def shut_out(error: Refused) -> Failed:
    """What a testee has broken that does not let a node of its own cluster in."""
    if error.alert.endswith(NO_PROTOCOL):
        return Failed("T-2", f"the node does not accept the protocol {ALPN} (ALPN)", ALPN, str(error))
    said = f"a certificate of the cluster is refused: {error}"
    # Without an alert, the testee may merely have given up on a handshake that took too long.
    return Failed("T-3", said, "a TLS connection", "none", timed=not error.alert)


class Gate:
    """Lets any number of trials in, or a single one that wants to be alone. Who wants that goes first."""

    def __init__(self) -> None:
        self._inside = 0
        self._closed = 0
        self._alone = trio.Lock()
        self._change = trio.Event()

    def _tell(self) -> None:
        self._change.set()
        self._change = trio.Event()

    @asynccontextmanager
    async def enter(self, alone: bool) -> AsyncIterator[None]:
        if alone:
            self._closed += 1
            try:
                async with self._alone:
                    while self._inside:
                        await self._change.wait()
                    yield
            finally:
                self._closed -= 1
                self._tell()
            return
        while self._closed:
            await self._change.wait()
        self._inside += 1
        try:
            yield
        finally:
            self._inside -= 1
            self._tell()


@dataclass
class Site:
    """What all trials of a run share.

    :param hello: what the testee says of itself; None: nobody asked yet.
    """

    dial: Dial
    hello: Hello | None = None
    listen: tuple[tuple[str, int], ...] = ()
    """addresses that the testee was told to dial"""
    gate: Gate = field(default_factory=lambda: Gate())
    free: list[tuple[str, int]] | None = None
    changed: trio.Event = field(default_factory=trio.Event)
    locks: dict[str, trio.Lock] = field(default_factory=dict)
    made: int = 0
    at_work: set[Peer] = field(default_factory=set)
    """connections of all trials"""
    most: int = 0
    """sessions that the testee has had at one time"""
    drafts: bool | None = None
    """whether a drafter under test has proposed anything in this run; None: nobody waited for it yet"""
    drafts_chains: bool | None = None
    """Whether a drafter under test has had a chain outstanding. None until a case has waited for that."""
    attaches_late: bool | None = None
    """Whether a leader under test has attached a drafter in mid-stream. None until a case has waited for that."""
    tell: Callable[[Trial, str, str], Awaitable[bool]] | None = None
    """(trial, `welcome` or `put_out`, a guest's key) -> whether the node did so; None: no door leads to it"""

    def __post_init__(self) -> None:
        self.limit = SessionLimit(self.at_work)

    def lock(self, name: str) -> trio.Lock:
        return self.locks.setdefault(name, trio.Lock())

    async def place(self) -> tuple[str, int]:
        """An address of :attr:`listen` that no other case uses now; give it back with :meth:`leave`."""
        if self.free is None:
            self.free = list(self.listen)
        while not self.free:
            await self.changed.wait()
        return self.free.pop()

    def leave(self, place: tuple[str, int]) -> None:
        assert self.free is not None
        self.free.insert(0, place)
        self.changed.set()
        self.changed = trio.Event()

    @property
    def sessions(self) -> int:
        """How many are open now, of all trials."""
        return sum(len(peer.channels.open) for peer in self.at_work if not peer.ended)

    def answered(self) -> None:
        """The testee took one more."""
        self.most = max(self.most, self.sessions)

    def full(self) -> str:
        """What it means that the testee has no room for another session; empty: it may be full indeed."""
        if self.sessions >= self.most:
            return ""
        return (
            f"the node held {self.most} sessions before, and {self.sessions} are open now: earlier cases left it "
            "full, as it keeps sessions whose connections have ended (CH-8)"
        )

    def vocabulary(self) -> int:
        """A size that no other trial uses."""
        self.made += 1
        return OWN_VOCABULARIES[self.made % len(OWN_VOCABULARIES)]


class LiveHarness:
    """One case's view of the testee."""

    def __init__(self, trial: Trial, site: Site, role: Role, nursery: trio.Nursery) -> None:
        self.trial = trial
        self.site = site
        self.role = role
        self.nursery = nursery
        self.peers: list[Peer] = []
        self.rng = trial.dice(f"{trial.source}/live")
        self.new_identity: Callable[[str, tuple[Role, ...], dict[str, Any]], Awaitable[Identity]] | None = None
        """If set, gives each new peer its identity from its name, roles and HELLO, so that it can have a past."""
        self._own: Model | None = None
        self._kept: list[trio.Lock] = []
        self._place: tuple[str, int] | None = None

    @property
    def usual_role(self) -> Role:
        """Of the neighbour that has most to do with the role under test."""
        return NEIGHBOURS[self.role]

    # ------------------------------------------------------------ connections

    def identity(self, name: str = "peer") -> Identity:
        """A new node of the testee's cluster."""
        return self.site.dial.authority.identity(name)

    async def connect(
        self,
        *roles: Role,
        name: str = "",
        models: tuple[ModelOffer, ...] = (),
        identity: Identity | None = None,
        greet: bool = True,
        alpn: str = ALPN,
        narrow: bool = False,
        **hello: Any,
    ) -> Peer:
        """Dial the testee as a new node with these roles (default: the usual neighbour's).

        :param greet: do the handshake; else the case does it by hand.
        :param alpn: the protocol; more than the usual one is a matter of the case.
        :param narrow: see :attr:`Dial.narrow`.
        :param hello: fields of HELLO that differ from the usual ones, see :func:`conformance.live._kit.hello.hello_of`.
        """
        roles = roles or (NEIGHBOURS[self.role],)
        name = self._name(name, roles)
        if identity is None:
            identity = await self.new_identity(name, roles, hello) if self.new_identity else self.identity(name)
        stream = await self._dialed(identity, alpn, narrow)
        return await self._met(stream, identity, roles, name, models, greet, hello, dialer=True)

    def _name(self, name: str, roles: tuple[Role, ...]) -> str:
        name = name or "-".join(role.name.lower() for role in roles)
        return f"{name}-{sum(p.name.rpartition('-')[0] == name or p.name == name for p in self.peers) + 1}"

    async def _met(
        self,
        stream: trio.SSLStream[trio.SocketStream],
        identity: Identity,
        roles: tuple[Role, ...],
        name: str,
        models: tuple[ModelOffer, ...],
        greet: bool,
        hello: dict[str, Any],
        *,
        dialer: bool,
    ) -> Peer:
        spoken = hello.pop("roles", tuple(int(role) for role in roles))
        said = hello_of(identity, self.rng, spoken, models, **hello)
        peer = Peer(name, self.trial, stream, identity, said, dialer=dialer)
        what = "connected" if dialer else "was dialed"
        self.trial.wire.event(name, f"{what} as {name}, node {identity.node_id.hex()[:8]}")
        peer.site = self.site
        self.peers.append(peer)
        self.site.at_work.add(peer)
        self.nursery.start_soon(peer.read)
        if greet:
            await peer.greet()
        return peer

    async def _dialed(self, identity: Identity, alpn: str, narrow: bool = False) -> trio.SSLStream[trio.SocketStream]:
        """Whoever takes good certificates no more fails the case at hand."""
        try:
            dial = replace(self.site.dial, narrow=True) if narrow else self.site.dial
            return await dial.tls(identity, seconds=self.trial.seconds(), alpn=alpn)
        except Refused as error:
            raise shut_out(error) from error

    async def knock(self, cause: Callable[[], Awaitable[None]] | None = None) -> trio.SocketStream:
        """The testee dials the suite: a TCP connection, nothing said yet. Nobody listens before and after.

        :param cause: what makes it dial, if it would not by itself; done once somebody listens.
        """
        if self._place is None:
            self._place = await self.site.place()
        host, port = self._place
        with trio.move_on_after(self.trial.seconds(KNOCK)):
            (listener,) = await trio.open_tcp_listeners(port, host=host)
            async with listener:
                if cause is not None:
                    await cause()
                return await listener.accept()
        raise Inconclusive(f"the node did not dial {host}:{port} within {KNOCK:g} s")

    async def accept(
        self,
        *roles: Role,
        name: str = "",
        models: tuple[ModelOffer, ...] = (),
        identity: Identity | None = None,
        greet: bool = True,
        alpn: str = ALPN,
        cause: Callable[[], Awaitable[None]] | None = None,
        **hello: Any,
    ) -> Peer:
        """Be dialed by the testee, as a new node with these roles: as :meth:`connect`, from the other side.

        :param cause: as in :meth:`knock`.
        """
        roles = roles or (NEIGHBOURS[self.role],)
        name = self._name(name, roles)
        identity = identity or self.identity(name)
        context = identity.context(True, alpn=alpn)
        stream = trio.SSLStream(await self.knock(cause), context, server_side=True, https_compatible=True)
        try:
            with trio.fail_after(self.trial.seconds()):
                await stream.do_handshake()
        except trio.TooSlowError:
            await trio.aclose_forcefully(stream)
            raise Silence("T-3", "the node dials but does not finish the TLS handshake", "TLS", "nothing") from None
        except (trio.BrokenResourceError, OSError) as error:
            await trio.aclose_forcefully(stream)
            raise shut_out(Refused(*why(error))) from error
        if stream.selected_alpn_protocol() != alpn:
            await trio.aclose_forcefully(stream)
            raise Failed("T-2", "the node dials without offering a protocol (ALPN)", ALPN, "none")
        return await self._met(stream, identity, roles, name, models, greet, hello, dialer=False)

    async def bystander(self) -> None:
        """A neighbour that has nothing to say: the testee has to ask for it, again and again (clause H-1)."""
        await self.connect(Role.DRAFTER, name="bystander", heartbeat_ms=BYSTANDER_MS)

    # ------------------------------------------------------------ what the testee has

    async def hello(self) -> Hello:
        """What the testee says of itself."""
        if self.site.hello is None:
            peer = await self.connect(greet=False, name="asker")
            self.site.hello = await peer.meet()
            await peer.hang_up()
        return self.site.hello

    async def need_role(self, role: Role) -> None:
        """Raises Unsupported where the testee has not declared it besides the role under test."""
        if role not in (await self.hello()).roles:
            raise Unsupported(f"the node does not have the role {role.name.lower()}")

    async def model(self) -> Model:
        """The model by which the role under test is tested: one of TM-1 where the testee offers any."""
        model = choose_model((await self.hello()).models, self.role)
        if model is None:
            said = f"HELLO offers no model for the role {self.role.name.lower()}"
            raise Unsupported(f"{said}, so that no leader has work for it (L-1, L-12)")
        return model

    async def max_context(self) -> int:
        model = await self.model()
        return next(offer.max_context for offer in (await self.hello()).models if offer.name == model.name)

    def own_model(self) -> Model:
        """A target of a vocabulary that only this trial uses."""
        if self._own is None:
            self._own = Model(self.site.vocabulary())
        return self._own

    def forget_own_model(self) -> None:
        """Switch to a new vocabulary, so that the case's earlier sessions cannot move to its later peers."""
        self._own = None

    async def session(self, **changes: Any) -> Session:
        """A session for the testee's model: see :func:`conformance.live._kit.sessions.make_session`."""
        await self.site.limit.take_turn(self.trial)
        changes.setdefault("max_context", await self.max_context())
        return make_session(self.rng, await self.model(), **changes)

    # ------------------------------------------------------------ brackets

    async def happy_path(self) -> None:
        """On a fresh connection, as a stranger to all that was before: the testee does its work."""
        await HAPPY_PATHS[self.role](self)

    @asynccontextmanager
    async def alone(self, what: str = "voters") -> AsyncIterator[None]:
        """Keep other cases out that say the same ``what``."""
        async with self.site.lock(what):
            yield

    async def keep(self, what: str = "voters") -> None:
        """As :meth:`alone`, to the end of the case."""
        lock = self.site.lock(what)
        if lock not in self._kept:
            await lock.acquire()
            self._kept.append(lock)

    async def let_go(self) -> None:
        """At the very end, when the connections are closed: whom this case kept out may come in."""
        if self._kept:
            await trio.sleep(SETTLE)
        for lock in self._kept:
            lock.release()
        if self._place is not None:
            self.site.leave(self._place)

    def finish(self) -> None:
        """Raise the first failure that a peer's reader found. :func:`live_trial` does this when a case ends."""
        for peer in self.peers:
            peer.check()


async def ask(dial: Dial, seconds: float = HELLO_SECONDS) -> Hello:
    """What the testee at ``dial`` says of itself, read off its HELLO.

    Raises :class:`conformance.reach.dial.Unreachable`, :class:`conformance.reach.dial.Refused`.
    """
    stream = await dial.tls(dial.authority.identity("asker"), seconds=seconds)
    decoder = FrameDecoder()
    try:
        with trio.fail_after(seconds):
            while data := await stream.receive_some(1 << 16):
                for frame in decoder.feed(data):
                    message = decode_message(frame)
                    if isinstance(message, Hello):
                        return message
                    said = "an unknown frame" if message is None else shown(message)
                    raise Unreachable(f"{dial.address} does not begin with HELLO (clause C-3), but with {said[:80]}")
    except trio.TooSlowError:
        raise Unreachable(f"{dial.address} sent no HELLO within {seconds:g} s (clause C-3)", timed=True) from None
    except PeerError as error:
        raise Unreachable(f"the first frame from {dial.address} is not a valid HELLO: {error}") from error
    except (trio.BrokenResourceError, OSError) as error:
        text, alert = why(error)
        raise Refused(f"{dial.address} refuses the suite's certificate: {text}", alert) from error
    finally:
        await trio.aclose_forcefully(stream)
    raise Unreachable(f"{dial.address} hung up without HELLO")


@asynccontextmanager
async def _admitted(trial: Trial, gate: Gate) -> AsyncIterator[None]:
    """Enter the gate. The wait for other cases does not count against this one's time limit."""
    async with AsyncExitStack() as stack:
        with trial.paused():
            await stack.enter_async_context(gate.enter(trial.case.serial == ALONE))
        yield


@asynccontextmanager
async def live_trial(trial: Trial, site: Site) -> AsyncIterator[LiveHarness]:
    """For doors: what a case of rung 3 is given. All its connections end with it."""
    role = trial.case.role
    if role is None:
        raise Skipped("the case cannot run against a live node because it declares no role to test")
    async with _admitted(trial, site.gate), trio.open_nursery() as nursery:
        testee = LiveHarness(trial, site, role, nursery)
        trial.shares_node = lambda: any(peer.trial is not trial for peer in site.at_work)
        try:
            async with refereed(trial, testee.peers, nursery):
                yield testee
        except Exception as error:
            if (excuse := site.limit.excuse(trial, error)) is None:
                raise
            raise excuse from error
        finally:
            nursery.cancel_scope.cancel()  # first, so that nobody takes what is closed here for the testee's doing
            with trio.CancelScope(shield=True):
                site.at_work.difference_update(testee.peers)
                for peer in testee.peers:
                    await trio.aclose_forcefully(peer.stream)
                site.limit.leave(trial)
                await testee.let_go()

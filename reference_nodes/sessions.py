"""One session as an application reads it: what its node's client role delivers, in order, until it is over.

Nothing here knows a node: :mod:`reference_nodes.client` opens sessions on one.
"""

from __future__ import annotations

import math
from dataclasses import replace

import trio

from dsdproto.roles.client import (
    Client,
    Committed,
    Completed,
    Failed,
    Interrupted,
    Resumed,
    SessionItem,
    Started,
    Waiting,
)
from dsdproto.wire.messages import Contract, DrafterEntry
from reference_nodes.errors import NodeError

Item = Started | Committed | Interrupted | Resumed | Completed


def _fell_silent(reason: str) -> bool:
    """Return whether a link timed out. Its peer may well be there, behind a network that is down for a while."""
    return "H-3" in reason or "this machine slept" in reason


def _is_cut(reason: str) -> bool:
    """Return whether a link ended without GOODBYE: it fell silent, or a proxy's restart or a crash has reset it."""
    return _fell_silent(reason) or "connection lost" in reason


def rest_of(contract: Contract, started: Started, tokens: tuple[int, ...], signed: bool) -> Contract:
    """Return the contract that continues a `solo` session after ``tokens``, once its link was lost.

    The stream depends only on the contract and the position, so the new session says what the old one would have said.

    :param signed: a receipt is wanted.
    """
    # Grammars and penalties count from the end of the prompt, and a receipt covers the whole stream of one contract.
    if signed or contract.parameters is not None:
        return contract
    if tokens and (len(tokens) == contract.max_tokens or tokens[-1] in contract.stop_tokens):
        tokens = tokens[:-1]  # Only END was lost, and the last token brings it again.
    return replace(
        contract,
        prompt=contract.prompt + tokens,
        max_tokens=contract.max_tokens - len(tokens),
        model=started.model,
        profile=started.profile if any(started.profile) else None,
    )


class NoLeader(NodeError):
    """No leader is connected."""

    code = "no-leader"


class SessionFailed(NodeError):
    """The session ended without a result. ``failure`` holds code and clause as the peer gave them."""

    code = "session-failed"

    def __init__(self, failure: Failed) -> None:
        clause = f" (clause {failure.clause})" if failure.clause else ""
        super().__init__(f"the session failed: {failure.text}{clause}")
        self.failure = failure


class Session:
    """One open session: an asynchronous iterator of Started, Committed and, last, Completed.

    Under `quorum`, or after a cut, there may be Interrupted in between, each followed by Resumed. What was received
    and not read yet waits in memory: at most the ``contract.max_tokens`` that the caller asked for.

    :param elsewhere: whether somebody opens it at another leader if its own is lost before it answers; see
        :attr:`unheard`.
    :param reopened: whether somebody goes on with it when its link is cut; see :attr:`cut`.
    """

    def __init__(self, client: Client, elsewhere: bool = False, reopened: bool = False) -> None:
        self.client = client
        self.reopened = reopened
        self.cut: Failed | None = None
        """a `solo` stream has lost its link to silence or a reset, and waits for :meth:`go_on`"""
        self.silent_since: float | None = None
        """on Trio's clock, when its link fell silent; None: tokens have come since"""
        self.opened: Started | None = None
        """as :attr:`started`, read from the iterator or not"""
        self._contract = client.contract
        self._earlier: tuple[int, ...] = ()
        """tokens of the sessions before a cut"""
        self._drafters: dict[int, DrafterEntry] | None = None
        """after a cut: those of all its sessions"""
        self.unheard: Failed | None = None
        """its leader was lost before OPENED, and the caller was not told so yet"""
        self._elsewhere = elsewhere
        self._items, self._ready = trio.open_memory_channel[Item | Failed](math.inf)
        self._pulse = trio.Event()
        self.started: Started | None = None
        self.result: Completed | None = None
        self.waiting: Waiting | None = None
        """why there is nothing new, as far as the leader says; None: there is"""
        self.reading = 0.0
        """seconds from Started to the first token: mostly of reading the prompt"""
        self._begun: float | None = None

    @property
    def id(self) -> bytes:
        """16 bytes; another one after it was opened at another leader before Started, or anew after a cut."""
        return self.client.session

    @property
    def contract(self) -> Contract:
        return self._contract

    @property
    def tokens(self) -> tuple[int, ...]:
        """What is committed so far, without the prompt, read from the iterator or not."""
        return max(self.client.chain.tokens_from(len(self._contract.prompt)), self._earlier, key=len)

    @property
    def drafters(self) -> dict[int, DrafterEntry]:
        """Whose the numbers in ``Committed.origins`` are; 0 is the target."""
        return self.client.drafters if self._drafters is None else self._drafters

    @property
    def group(self) -> tuple[bytes, ...]:
        """Node ids of its voters; empty under `solo`, and before it has started."""
        return self.client.group

    @property
    def over(self) -> bool:
        return self.client.over and self.cut is None

    async def change(self) -> None:
        """Until something more has come, read from the iterator or not."""
        await self._pulse.wait()

    def __aiter__(self) -> Session:
        return self

    async def __anext__(self) -> Item:
        """Raises :class:`SessionFailed` where the stream breaks off; that is never mistaken for its end."""
        if self.result is not None:
            raise StopAsyncIteration
        item = await self._ready.receive()
        match item:
            case Failed():
                raise SessionFailed(item)
            case Started():
                self.started = item
            case Completed():
                self.result = item
        return item

    async def finish(self) -> Completed:
        """Read to the end. Raises :class:`SessionFailed`."""
        async for _ in self:
            await trio.lowlevel.checkpoint()
        assert self.result is not None
        return self.result

    def push(self, item: Item | Waiting | Failed | None) -> None:
        """Something came from the machine."""
        self.waiting = item if isinstance(item, Waiting) else None
        if isinstance(item, Committed):
            self.silent_since = None
        elif isinstance(item, Interrupted) and _fell_silent(item.reason):
            self.silent_since = self.silent_since or trio.current_time()
        match item:
            case Started() if self.opened is not None:
                item = Resumed(item.model, item.profile, item.profile_text, 0)
            case Started():
                self.opened, self._begun = item, trio.current_time()
            case Committed() if self._drafters is not None:
                item = self._spliced(item)
            case Failed(code=None, clause="E-4") if self.reopened and _is_cut(item.text):
                self.cut = item
                if _fell_silent(item.text):
                    self.silent_since = self.silent_since or trio.current_time()
                item = Interrupted(item.text) if self.opened is not None else None
            case Committed() if self._begun is not None:
                self.reading, self._begun = trio.current_time() - self._begun, None
        # E-4: a lost link. What a leader says, it has a reason to say, and another one would say it too.
        if self._elsewhere and isinstance(item, Failed) and item.clause == "E-4" and not self.client.group:
            self.unheard = item
        elif item is not None and not isinstance(item, Waiting):
            self._items.send_nowait(item)
        self._pulse.set()
        self._pulse = trio.Event()

    def go_on(self, client: Client) -> None:
        """After a cut, with a session whose stream begins anywhere within what has come."""
        self._earlier, self._drafters = self.tokens, dict(self.drafters)
        self.client, self.cut = client, None

    def _spliced(self, block: Committed) -> Committed | Failed | None:
        """What is new in a block of a later session, with the numbers that its drafters had before."""
        assert self._drafters is not None
        at = block.position - len(self._contract.prompt)
        old = self._earlier[at : at + len(block.tokens)]
        if block.tokens[: len(old)] != old:
            return Failed(None, "E-4", "the link to the leader was cut, and the target does not say the same once more")
        if len(old) == len(block.tokens):
            return None
        origins = None if block.origins is None else bytes(map(self._renumbered, block.origins[len(old) :]))
        return Committed(block.position + len(old), block.tokens[len(old) :], origins, block.logprobs[len(old) :])

    def _renumbered(self, origin: int) -> int:
        assert self._drafters is not None
        if (entry := self.client.drafters.get(origin)) is None:
            return origin
        known = (number for number, each in self._drafters.items() if replace(each, number=origin) == entry)
        number = next(known, min(max(self._drafters, default=0) + 1, 255))
        self._drafters[number] = replace(entry, number=number)
        return number

    def fail(self, failure: Failed) -> None:
        """There is no other leader: tell the caller what happened."""
        self._elsewhere, self.unheard, self.reopened, self.cut = False, None, False, None
        self.push(failure)


class SessionBook:
    """Which application reads what the client role of a node delivers."""

    def __init__(self) -> None:
        self.sessions: dict[bytes, Session] = {}

    def deliver(self, item: SessionItem) -> None:
        """Called in the core task."""
        session = self.sessions.get(item.session)
        if session is not None:
            session.push(item.item)

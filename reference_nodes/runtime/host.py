"""Runs one :class:`~dsdproto.node.NodeMachine`: one core task owns it, feeds it events, performs effects in order.

::

    links' readers --+                       +--> links (queued, never waited for)
    worker threads --+--> mailbox --> core --+--> worker threads, one per role
    application    --+    (bounded)   task   +--> journal
    timers ------------------------->        +--> application

The core task waits for nobody but its mailbox. What a peer does wrong was turned into effects before it got here, so an
exception in a machine is a bug of ours: it is logged with what led to it and ends the node, loudly.

State machines, and the policies that they call, run only on the event loop.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import trio

from dsdproto.effects import (
    AfterSent,
    CancelTimer,
    CloseLink,
    Compute,
    Computed,
    Deliver,
    Effect,
    Event,
    LinkDown,
    LinkUp,
    Persist,
    Reach,
    Received,
    Refuse,
    Send,
    SetTimer,
    TimerFired,
    Unreached,
)
from dsdproto.errors import DsdpError, PeerError
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.state._disk import DiskWork
from reference_nodes.disk_cache.store import DiskStore
from reference_nodes.runtime.actor import BURST, MAILBOX, Actor
from reference_nodes.runtime.executors import Executor
from reference_nodes.runtime.job_runner import JobRunner, run_job
from reference_nodes.runtime.journal_writer import JournalWriter
from reference_nodes.votes.journal import Journal, MemoryJournal

log = logging.getLogger("dsdp.host")


MAX_UNSTORED = 4096
"""Records that may wait for a journal: 16 blocks each of 256 sessions."""


class HostFailed(DsdpError):
    """A bug in a role machine, or a journal that cannot store: the node cannot go on. ``__cause__`` says why."""


class Port(Protocol):
    """The near end of a link, as the core task uses it. All of them return at once and raise for bugs alone."""

    def send(self, channel: int, message: Any) -> None: ...

    def refuse(self, channel: int, error: PeerError) -> None: ...

    def close(self, reason: str) -> None: ...

    def after_sent(self, key: Any, channel: int) -> None:
        """Post TimerFired of ``key`` when the bulk data that the channel has queued has left."""
        ...

    def flush(self) -> None:
        """Send what is queued; only called on a port that asked for it (:meth:`Host.gather`)."""
        ...


@dataclass(slots=True)
class _Call:
    function: Callable[[NodeMachine, float], list[Effect]]
    done: trio.Event = field(default_factory=trio.Event)
    error: DsdpError | None = None


@dataclass(frozen=True, slots=True)
class _Stored:
    effect: Persist


class Host:
    """The driver of one node's machines.

    :param executors: who runs the Compute effects of each role.
    :param journals: who stores the records of a role, where that is not ``journal``.
    :param deliver: takes each Deliver item, in the core task: it must return at once.
    """

    def __init__(
        self,
        machine: NodeMachine,
        executors: Mapping[Role, Executor] | None = None,
        journal: Journal | None = None,
        deliver: Callable[[Any], None] | None = None,
        *,
        journals: Mapping[Role, Journal] | None = None,
        mailbox: int = MAILBOX,
    ) -> None:
        self.machine = machine
        self.executors = dict(executors or {})
        self.journal = journal or MemoryJournal()
        self.journals = dict(journals or {})
        self.links: dict[int, Port] = {}
        self.messages = 0
        """taken from links so far"""
        self._listening = trio.lowlevel.ParkingLot()
        """tasks that wait for the next message"""
        self.reach: Callable[[bytes], None] = lambda node_id: self._actor.put_own(Unreached(node_id))
        """connects to the state plane of a node, in the background; by default there is no way"""
        self._deliver = deliver or _log_item
        self._actor = Actor[Event | _Call | _Stored](self._take, self._fire, mailbox)
        self._gathered: list[Port] | None = None
        """ports with something to send, while a burst is handled outside the core task"""
        self._jobs = JobRunner(self._job_ended)
        self.disk: DiskStore | None = None
        """the prefix cache's files. They have their own thread, so that a slow disk delays no model"""
        self._disk_jobs = JobRunner(self._job_ended)
        self._writer = JournalWriter(self._journal_of, self._store_ended, self._journal_failed)
        self._supervised: dict[Role, trio.Event] = {}
        """roles whose journal may fail without ending the host; the event is set when it does"""
        self._journal_errors: dict[Role, Exception] = {}
        self._nursery: trio.Nursery | None = None
        self._failure: HostFailed | None = None

    @property
    def waiting(self) -> int:
        """Events in the mailbox."""
        return self._actor.waiting

    def computes(self, role: Role) -> bool:
        """Whether a job of this role runs in a thread, or waits for that."""
        return self._jobs.is_busy(role)

    # ------------------------------------------------------------ from other tasks

    async def post(self, event: Event) -> None:
        """Hand an event to the core task; waits while the mailbox is full.

        Raises :class:`trio.BrokenResourceError` when the core task has ended.
        """
        await self._actor.put(event)

    def take(self, events: deque[Event]) -> bool:
        """Handle events from the front right here, while the core task has nothing else to do; at most one burst.

        What they cause has left when this returns, in one record per link, as far as that takes no waiting. Events of
        links themselves and of channel 0 are left. Returns whether there were others that could be handled.
        """
        taken = 0
        self._gathered = []
        try:
            while events and taken < BURST and _of_sessions(events[0]) and self._actor.take(events[0], more=True):
                events.popleft()
                taken += 1
            self._actor.catch_up()
        finally:
            self._send_gathered()
        return taken > 0

    def _send_gathered(self) -> None:
        gathered, self._gathered = self._gathered or (), None
        for port in gathered:
            port.flush()

    def gather(self, port: Port) -> bool:
        """``port`` has something to send: whether it will be flushed when the burst ends, with what comes till then."""
        if self._gathered is None:
            return False
        if port not in self._gathered:
            self._gathered.append(port)
        return True

    async def link_up(self, port: Port, event: LinkUp) -> None:
        """A link is ready: the machines may send on it from now on."""
        self.links[event.link] = port
        await self.post(event)

    async def call(self, function: Callable[[NodeMachine, float], list[Effect]]) -> None:
        """Run ``function(machine, now)`` in the core task and perform the effects that it returns.

        Raises the :class:`DsdpError` that the function raises.
        """
        call = _Call(function)
        await self._actor.put(call)
        await call.done.wait()
        if call.error is not None:
            raise call.error

    def supervise_journal(self, role: Role, journal: Journal) -> None:
        """Store a role's records in ``journal``. If it fails, they and the effects that wait for them are dropped."""
        self.journals[role] = journal
        self._supervised[role] = trio.Event()
        self._journal_errors.pop(role, None)

    async def journal_failure(self, role: Role) -> Exception:
        """Wait until a supervised journal fails, and return why. The caller must replace the role's machine."""
        await self._supervised[role].wait()
        return self._journal_errors[role]

    async def wait_for_writes(self) -> None:
        """Wait until the write in progress, if any, has ended."""
        await self._writer.wait()

    async def wait_for_disk(self) -> None:
        """Wait until the disk cache has finished the operations that were submitted so far."""
        await self._disk_jobs.wait()

    async def until_message(self, seen: int) -> None:
        """Return when more than ``seen`` messages were taken, and the machines have handled them."""
        await trio.lowlevel.checkpoint()
        while self.messages <= seen:
            await self._listening.park()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """The core task with its helpers. Ends only by cancellation or with :class:`HostFailed`."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            if self.disk is not None:
                nursery.start_soon(self.disk.maintain)
            try:
                self._perform(self.machine.start(trio.current_time()))
                task_status.started()
                await self._actor.run()
            except Exception as error:
                self._fail(error)
            finally:
                self._jobs.abandon()
                self._disk_jobs.abandon()
                self._writer.discard()
                # Whoever closes the journal after us must not do so under the writer's hands.
                with trio.CancelScope(shield=True):
                    await self._writer.wait()
        if self._failure is not None:
            raise self._failure

    def _fail(self, error: Exception) -> None:
        """End the host. Failures go this way so that a caller sees one exception, never a group."""
        if not isinstance(error, HostFailed):
            log.critical("the core task cannot continue", exc_info=error)
            failed = HostFailed(f"{type(error).__name__}: {error}")
            failed.__cause__ = error
            error = failed
        self._failure = self._failure or error
        assert self._nursery is not None
        self._nursery.cancel_scope.cancel()

    # ------------------------------------------------------------ the core task

    def _take(self, item: Event | _Call | _Stored) -> None:
        now = trio.current_time()
        match item:
            case _Call(function=function):
                try:
                    effects = function(self.machine, now)
                except DsdpError as error:
                    item.error = error
                    effects = []
                self._perform(effects)
                item.done.set()
            case _Stored(effect):
                self._perform(self.machine.persisted(effect, now))
            case _:
                self._perform(self._handle(item, now))

    def _fire(self, key: Any) -> None:
        self._perform(self._handle(TimerFired(key), trio.current_time()))

    def _handle(self, event: Event, now: float) -> list[Effect]:
        if isinstance(event, LinkDown):
            self.links.pop(event.link, None)
        if isinstance(event, Received):
            self.messages += 1
            if self._listening:
                self._listening.unpark_all()
        try:
            return self.machine.handle(event, now)
        except PeerError as error:
            # Machines refuse by effect; one that raised instead still means the peer, and the peer alone.
            if isinstance(event, Received):
                return [Refuse(event.link, event.channel, error)]
            raise _bug(event, error) from error
        except Exception as error:
            raise _bug(event, error) from error

    def _perform(self, effects: Sequence[Effect]) -> None:
        for effect in _jobs_before_records(effects):
            match effect:
                case Send(link, channel, message):
                    if (port := self.links.get(link)) is not None:
                        port.send(channel, message)
                case Refuse(link, channel, error):
                    log.info("link %d channel %d refused: %s", link, channel, error)
                    if (port := self.links.get(link)) is not None:
                        port.refuse(channel, error)
                case CloseLink(link, reason):
                    if (port := self.links.get(link)) is not None:
                        port.close(reason)
                case AfterSent(link, key, channel):
                    if (port := self.links.get(link)) is not None:
                        port.after_sent(key, channel)
                case Reach(node_id):
                    self.reach(node_id)
                case SetTimer(key, at):
                    self._actor.timers.set(key, at)
                case CancelTimer(key):
                    self._actor.timers.cancel(key)
                case Compute():
                    self._compute(effect)
                case Persist():
                    self._persist(effect)
                case Deliver(item):
                    self._deliver(item)

    # ------------------------------------------------------------ helpers of the core task

    def _persist(self, effect: Persist) -> None:
        if effect.record[0] in self._journal_errors:
            return
        journal = self._journal_of(effect.record[0])
        if journal.immediate:
            journal.append([effect.record])
            if not self._gathered:  # Peers must not wait for this.
                self._jobs.yield_to_workers()
            self._perform(self.machine.persisted(effect, trio.current_time()))
            return
        if (waiting := self._writer.queued) >= MAX_UNSTORED:
            error = HostFailed(f"the vote journal's write queue is full ({waiting} records): storage is too slow")
            self._journal_failed([effect], error)
            return
        self._writer.submit(effect)

    def _journal_failed(self, effects: list[Persist], error: Exception) -> None:
        roles = {effect.record[0] for effect in effects}
        if not roles <= self._supervised.keys():
            self._fail(error)
            return
        self._writer.discard(roles)
        for role in roles:
            self._journal_errors.setdefault(role, error)
            self._supervised[role].set()

    def _journal_of(self, role: Role) -> Journal:
        return self.journals.get(role, self.journal)

    def _store_ended(self, effects: list[Persist]) -> None:
        self._gathered = []
        try:
            for effect in effects:
                if not self._actor.take(_Stored(effect)):
                    self._actor.put_own(_Stored(effect))
        except trio.BrokenResourceError:
            pass
        finally:
            self._send_gathered()

    def _compute(self, effect: Compute) -> None:
        role, _ = effect.job
        executor = self.executors.get(role)
        if self.disk is not None and isinstance(effect.work, DiskWork):
            self._disk_jobs.submit(self.disk, effect)
        elif executor is None:
            self._actor.put_own(Computed(effect.job, error=f"this node has no executor for {role.name.lower()} work"))
        elif executor.inline:
            self._actor.put_own(run_job(executor, effect))
        else:
            self._jobs.submit(executor, effect)

    def _job_ended(self, computed: Computed) -> None:
        if not self.take(deque((computed,))):
            self._actor.put_own(computed)


def _jobs_before_records(effects: Sequence[Effect]) -> Sequence[Effect]:
    """Move jobs ahead of the first record, so that a block is delivered during the next forward pass.

    A job that needs a record to be stored is in that record's ``then``.
    """
    for index, effect in enumerate(effects):
        if isinstance(effect, Persist):
            return [*effects[:index], *sorted(effects[index:], key=lambda each: not isinstance(each, Compute))]
    return effects


def _of_sessions(event: Event) -> bool:
    return isinstance(event, Computed) or (isinstance(event, Received) and event.channel != 0)


def _bug(event: Event, error: Exception) -> HostFailed:
    log.critical("bug: a role machine raised on %r", event, exc_info=error)
    return HostFailed(f"a role machine raised {type(error).__name__} on {type(event).__name__}: {error}")


def _log_item(item: Any) -> None:
    log.info("%s", item)

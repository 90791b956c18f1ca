"""Run sessions of a given size against a node, with one driver per role. The cases `scale/*` choose the sizes.

A driver plays the node's peers on one link and checks every response. What its sessions send in one round goes out in
one write, because the suite is too slow to fill a node's queues one message at a time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import cycle, islice
from random import Random
from typing import Any

import trio

from conformance.live._kit.client import Stream, open_stream, resume_at
from conformance.live._kit.dimensions import max_payload, max_tokens_per_message
from conformance.live._kit.drafter import DraftSession, MockDrafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import LAYERS_FEATURES, MockHead, chain, offer_of, reserve_stage
from conformance.live._kit.leader.drafting import Attachment, attach
from conformance.live._kit.leader.verifying import Assignment, assign
from conformance.live._kit.leader.voting import Group, LeaderChannel, make_group
from conformance.live._kit.peer import Peer
from conformance.live._kit.random_scenario import retry_if_overloaded
from conformance.live._kit.register import Recovery
from conformance.live._kit.sessions import Model, Session, make_session
from conformance.live._kit.verifier import MAX_NODES, MockVerifier, mock_verifier
from conformance.live._kit.voter import mock_voter
from conformance.trial import STEP_SECONDS
from conformance.verdict import Failed, Skipped, Unsupported
from dsdproto.registry import MAX_ROWS, UNANSWERED_ROWS, CommitProfile, DismissReason, ErrorCode, Finish, Role
from dsdproto.wire import messages as m

Restart = Callable[[], Awaitable[None]]
DRAFT_CREDIT = 2
QUIET_S = 0.2  # Seconds without a message after which a drafter is taken to have finished.
MIN_PREFILL_TOKENS_PER_S = 1000
TAKEOVER_TIMEOUT_S = 15.0  # Includes the backoff of a node that restarted before its peers connected.
ROW_BYTES = 20  # Upper bound for one position in ROWS: slot, parent and activation.


@dataclass(frozen=True)
class Workload:
    """Sessions of one size that run at the same time."""

    prompt: int = 8
    """Length in tokens, like ``committed``."""
    committed: int = 0
    steps: tuple[int, ...] = (1, 2, 2)
    """Tokens that each message adds to the prefix."""
    pipelined: bool = False
    """Whether to send as many steps without waiting as the role's flow control allows."""
    sessions: int = 1
    """An upper bound, since a node may refuse all but the first."""
    credit: int = DRAFT_CREDIT
    """A drafter's credit before the first step."""
    sampling: Mapping[str, int] = field(default_factory=dict)
    stop_token: bool = False
    """Whether a stop token ends the stream, in the roles that must recognize one."""
    recovery: Recovery | None = None
    """What interrupts the sessions."""

    @property
    def context(self) -> int:
        """Positions needed, including those of the last draft tokens."""
        return self.prompt + self.committed + sum(self.steps) + DRAFT_CREDIT

    def rounds(self) -> Iterator[tuple[int, ...]]:
        """Yield the steps to send together, for a role without flow control."""
        return iter([self.steps]) if self.pipelined else zip(self.steps)

    def halves(self) -> tuple[Workload, Workload]:
        """Return the steps before and after a recovery."""
        middle = len(self.steps) // 2
        return replace(self, steps=self.steps[:middle]), replace(self, steps=self.steps[middle:])

    def prefix(self, rng: Random, model: Model) -> tuple[int, ...]:
        """Return the prompt and the committed tokens."""
        count = self.prompt + self.committed
        if not model.known:  # Repetition gives a lookup drafter something to propose.
            return tuple(islice(cycle(model.target.prompt(rng)), count))
        return (model.v - 1, *rng.choices(range(4, model.v), k=count - 1))

    def session(self, rng: Random, model: Model, **changes: Any) -> Session:
        """Return a session that ends with the last step. ``changes`` are as for :func:`make_session`."""
        prefix = self.prefix(rng, model)
        changes.setdefault("max_tokens", self.committed + sum(self.steps))
        session = make_session(rng, model, prompt=prefix[: self.prompt], **self.sampling, **changes)
        session.extend(prefix[self.prompt :])
        if not self.stop_token or "stop_tokens" in changes:
            return session
        stream = session.ahead(sum(self.steps))
        # These must not end the stream, although they match its tokens in their low 16 bits.
        aliases = {token & 0xFFFF for token in stream} - set(stream)
        stop_tokens = tuple(sorted({stream[-1], *aliases} - set(session.committed)))
        return replace(session, contract=replace(session.contract, stop_tokens=stop_tokens))


def whole_stream(session: Session) -> tuple[tuple[int, ...], Finish]:
    """Return the session's committed tokens, which may be arbitrary, continued by the target, and the finish reason."""
    tokens = session.tokens
    while (finish := session.finish_at(tokens)) is None:
        tokens = (*tokens, session.say(tokens))
    return tokens[len(session.prompt) :], finish


class Driver[Job](ABC):
    """Runs workloads against one role. A job is the state of one open session."""

    def __init__(self, t: LiveHarness, model: Model, max_context: int, restart: Restart | None = None) -> None:
        """A role that offers a model replaces ``model`` and ``max_context`` with those of its offer.

        :param restart: kills the node and starts it again, for workloads that need it.
        """
        self.restart = restart
        self.t = t
        self.model = model
        self.max_context = max_context

    async def connect(self) -> None:
        self.peer = await self.t.connect()

    def fits(self, workload: Workload) -> bool:
        """Return whether a workload is within the limits that the node announced."""
        return workload.context <= min(self.max_context, max_tokens_per_message(self.peer))

    @abstractmethod
    async def open(self, workload: Workload) -> Job:
        """Open one session, and wait until the node has accepted it."""

    @abstractmethod
    async def finish(self, workload: Workload, jobs: Sequence[Job]) -> None:
        """Run all steps of these sessions, and close them."""

    async def recover(self, workload: Workload, jobs: Sequence[Job]) -> None:
        """Like :meth:`finish`, with the workload's recovery on the way."""
        raise NotImplementedError(f"{type(self).__name__} has no recovery")

    async def run(self, workloads: Sequence[Workload]) -> None:
        """Run the workloads that fit, one after another. Raise Skipped if none does."""
        fitting = [workload for workload in workloads if self.fits(workload)]
        if too_long := [workload.context for workload in workloads if workload not in fitting]:
            reason = f"not tested from {min(too_long)} tokens on, which exceed the node's context or max_payload"
            if not fitting:
                raise Skipped(reason)
            self.t.trial.note(reason)
        for workload in fitting:
            try:
                await (self.recover if workload.recovery else self.finish)(workload, await self._open_all(workload))
            except Failed:
                self.t.trial.note(f"the session began with {workload.prompt} + {workload.committed} tokens")
                raise

    async def _open_all(self, workload: Workload) -> list[Job]:
        limit = min(workload.sessions, (await self.t.hello()).limits.max_channels)
        jobs = [await self.open(workload)]
        try:
            while len(jobs) < limit:
                jobs.append(await self.open(workload))
        except (Failed, Skipped) as refusal:  # Skipped means that a known capacity is used up.
            if isinstance(refusal, Failed) and ErrorCode.OVERLOADED.name not in refusal.finding.got:
                raise
        if workload.sessions > 1:
            self.t.trial.note(f"concurrent sessions: {len(jobs)}")
        return jobs


class _WorkerDriver[Job](Driver[Job]):
    async def connect(self) -> None:
        await super().connect()
        self.model = await self.t.model()
        self.max_context = await self.t.max_context()

    @abstractmethod
    async def reopen(self, job: Job) -> Job:
        """Open a closed session again, with the tokens that it has committed."""

    async def recover(self, workload: Workload, jobs: Sequence[Job]) -> None:
        before, after = workload.halves()
        await self.finish(before, jobs)
        await self.peer.alive("H-2")
        await self.peer.hang_up()
        await self.connect()
        reopened = [await retry_if_overloaded(self.t.trial, partial(self.reopen, job)) for job in jobs]
        await self.finish(after, reopened)


class _VerifierDriver(_WorkerDriver[Assignment]):
    async def open(self, workload: Workload) -> Assignment:
        return await assign(self.peer, workload.session(self.t.rng, self.model, max_context=self.max_context))

    async def reopen(self, job: Assignment) -> Assignment:
        if job.session.finish_at(job.session.tokens) is not None:  # The stop token also occurs earlier.
            job.session.committed.pop()
        return await assign(self.peer, job.session)

    async def finish(self, workload: Workload, jobs: Sequence[Assignment]) -> None:
        for count in workload.steps:
            active = [job for job in jobs if job.session.finish_at(job.session.tokens) is None]
            chains = [job.fit(_ending_in_rejection(job.session, count)) for job in active]
            async with self.peer.batch():
                for job, drafts in zip(active, chains):
                    await self.peer.send(job.request(drafts), job.channel)
            for job, drafts in zip(active, chains):
                await job.judge(drafts, within=STEP_SECONDS + workload.context / MIN_PREFILL_TOKENS_PER_S)
        for job in jobs:
            await job.release()


def _ending_in_rejection(session: Session, count: int) -> tuple[int, ...]:
    """Return the target's next tokens with a wrong last one, which forces a rollback."""
    *accepted, last = session.drafts(count)
    return (*accepted, (last + 4) % session.model.v)


class _DrafterDriver(_WorkerDriver[Attachment]):
    """A lost PROPOSE or a wrong prefix shows in the base of the next proposal, or in the refusal of a `ref`."""

    _proposes = True

    async def open(self, workload: Workload) -> Attachment:
        max_tokens = workload.context + workload.credit
        session = workload.session(self.t.rng, self.model, max_tokens=max_tokens, stop_tokens=())
        return await attach(self.peer, session, self.model, credit=0, window=1)

    async def reopen(self, job: Attachment) -> Attachment:
        return await attach(self.peer, job.session, self.model, credit=0, window=1)

    async def finish(self, workload: Workload, jobs: Sequence[Attachment]) -> None:
        async with self.peer.batch():
            for job in jobs:
                await job.advance((), credit=workload.credit)
        await self._expect_proposals(jobs)
        while workload.credit > DRAFT_CREDIT:  # A drafter need not use all of its credit.
            await trio.sleep(QUIET_S)
            if not any(self.peer.waiting(job.channel) for job in jobs):
                break
            for job in jobs:
                await job.take_waiting()
        for counts in workload.rounds():
            async with self.peer.batch():
                for job in jobs:
                    for index, count in enumerate(counts):
                        await job.advance(self._path(job, count), ref=0 if index else None, credit=DRAFT_CREDIT)
            await self._expect_proposals(jobs)
        for job in jobs:
            await job.advance((), credit=0)  # A drafter that missed a step refuses this position.
        await self.peer.alive("H-2")
        for job in jobs:
            await job.take_waiting()
            await job.detach()

    def _path(self, job: Attachment, count: int) -> tuple[int, ...]:
        """Return tokens that leave the drafts. A step of two accepts one first; longer ones keep their full size."""
        if not self.model.known:
            return job.session.ahead(count)
        accepted = job.ahead[0][job.session.position :][:1] if count == 2 and job.ahead else ()
        return (*accepted, *self.t.rng.choices(range(4, self.model.v), k=count - len(accepted)))

    async def _expect_proposals(self, jobs: Sequence[Attachment]) -> None:
        if not self.model.known:  # Only TM-1 has a draft for every prefix (D-11).
            await self.peer.alive("H-2")
        elif self._proposes:
            try:
                for job in jobs:
                    await job.gather(1)
            except Unsupported:
                self._proposes = False
            except Failed as failure:
                if failure.finding.clause != "D-16":
                    raise
                # Silence is only a warning, so continue: its cause may be a violation.
                self.t.trial.findings.append(failure.finding)
                self._proposes = False
        for job in jobs:
            await job.take_waiting()


async def _propose_chain(mock: MockDrafter, drafts: DraftSession) -> None:
    session = drafts.session
    remaining = session.contract.max_tokens - len(session.committed)
    if (count := min(drafts.credit, remaining, MAX_NODES)) and not drafts.outstanding:
        await drafts.propose(_ending_in_rejection(session, count))


class _LeaderDriver(Driver[Stream]):
    """The leader chooses the size of each round, so only the sum of the steps matters."""

    async def connect(self) -> None:
        await super().connect()
        self._all_open = trio.Event()
        self._withheld: list[int] | None = None
        """If a list, the channels whose final verdict was dropped."""
        await self._connect_workers()

    async def _connect_workers(self) -> None:
        draft_model = self.model.drafter()
        drafter = await self.t.connect(Role.DRAFTER, models=(draft_model.offer(self.max_context),))
        self.t.nursery.start_soon(MockDrafter(self.t, drafter, draft_model, _propose_chain).serve)
        verifier = await mock_verifier(self.t, self.model, max_context=self.max_context, twist=self._hold_verdict)
        self._workers = drafter, verifier

    async def _hold_verdict(
        self, mock: MockVerifier, channel: int, session: Session, request: m.Verify, verdict: m.Verdict
    ) -> m.Verdict | None:
        await self._all_open.wait()
        if self._withheld is None or verdict.finish is None:
            return verdict
        self._withheld.append(channel)
        mock.note()
        return None

    async def recover(self, workload: Workload, jobs: Sequence[Stream]) -> None:
        """Replace the verifier and the drafter before each session's last verdict, when the most is committed."""
        drafter, verifier = self._workers
        withheld = self._withheld = []
        self._all_open.set()

        def progress() -> int:
            return len(verifier.requests) + len(withheld)

        def progressed(since: int) -> bool:
            return progress() > since

        while len(withheld) < len(jobs):
            await verifier.until(partial(progressed, progress()), "L-6", "a session stalls before its last round")
        self._withheld = None
        await self._connect_workers()
        await drafter.hang_up()
        await verifier.peer.hang_up()
        await self.finish(workload, jobs)

    async def open(self, workload: Workload) -> Stream:
        session = workload.session(self.t.rng, self.model, max_context=self.max_context)
        # Without a drafter, each token takes a round.
        stream = await open_stream(self.t, session, peer=self.peer, max_drafters=0 if workload.pipelined else 1)
        await stream.start()
        return stream

    async def finish(self, workload: Workload, jobs: Sequence[Stream]) -> None:
        self._all_open.set()
        for stream in jobs:
            await stream.finish()
        self._all_open = trio.Event()


async def _lead_with_log(group: Group, **options: Any) -> LeaderChannel:
    """Enlist the node for view 0, and replicate the session's committed tokens as one block."""
    session = group.session
    leader = await group.lead(**options)
    leader.blocks[0] = session.prompt
    if session.committed:
        await leader.prepare(session.prompt, tuple(session.committed))
        await leader.commit()
    return leader


class TakeoverDriver(Driver[LeaderChannel]):
    """A leader that also votes continues a session from its voter's ledger. The workload needs committed tokens."""

    async def open(self, workload: Workload) -> LeaderChannel:
        contract = {"commit_profile": int(CommitProfile.QUORUM), "max_context": self.max_context}
        session = workload.session(self.t.rng, self.model, **contract)
        return await _lead_with_log(replace(await make_group(self.t), session=session), max_drafters=1)

    async def finish(self, workload: Workload, jobs: Sequence[LeaderChannel]) -> None:
        (job,) = jobs
        group, session = job.group, job.group.session
        stream, finish = whole_stream(session)  # Computed first, so that the suite does not keep the node waiting.
        await job.peer.alive("H-2")
        if workload.recovery is Recovery.RESTART:
            assert self.restart is not None
            await self.restart()
        drafter = await self.t.connect(Role.DRAFTER, models=(self.model.drafter().offer(self.max_context),))
        self.t.nursery.start_soon(self._accept_sessions, drafter)
        verifier = await mock_verifier(self.t, self.model, max_context=self.max_context)
        voter = await mock_voter(self.t, self.model, connect={"identity": group.last}, log=session.tokens, label=(0, 1))
        await job.peer.hang_up()
        problem = "the session is not taken over"
        await voter.until(lambda: bool(voter.prepares), "Q-41", problem, TAKEOVER_TIMEOUT_S)
        reader = await resume_at(await self.t.connect(Role.CLIENT), group, session.prompt)
        await reader.started()
        await reader.read_to((*session.prompt, *stream))
        await reader.ends(int(finish))
        for peer in (drafter, verifier.peer, voter.peer):
            await peer.hang_up()

    recover = finish

    async def _accept_sessions(self, drafter: Peer) -> None:
        """Leave the checks to the referee, because the log's tokens are not those of TM-1."""
        while opened := await drafter.next_opening(m.Attach):
            await drafter.send(m.Attached(model=self.model.drafter().name), opened[0])


class _VoterDriver(Driver[LeaderChannel]):
    async def connect(self) -> None:
        self._group = await make_group(self.t)
        await self._link(0)

    async def _link(self, view: int) -> None:
        self.peer = await self._group.link(view)
        self._client = await self.t.connect(Role.CLIENT)

    async def open(self, workload: Workload) -> LeaderChannel:
        if self.peer.identity is not self._group.first:  # A recovery has changed the leader.
            await self._link(0)
        contract = {"commit_profile": int(CommitProfile.QUORUM), "stop_tokens": (), "max_context": self.max_context}
        session = workload.session(self.t.rng, self.model, **contract)
        return await _lead_with_log(replace(self._group, session=session), peer=self.peer)

    async def recover(self, workload: Workload, jobs: Sequence[LeaderChannel]) -> None:
        """Restart the voter, check the logs that it reports to the next leader, and continue them."""
        assert self.restart is not None
        before, after = workload.halves()
        await self._replicate(before, jobs)
        await self.restart()
        await self._link(2)
        successors = []
        for job in jobs:
            log, prompt = job.blocks[job.height], job.group.session.prompt
            successor = await job.group.lead(2, peer=self.peer)
            job.group.check_report(successor.answer, 0, job.height, log, successor.answer.committed, len(prompt))
            successor.blocks[successor.height] = log
            successors.append(successor)
        await self.finish(after, successors)

    async def _replicate(self, workload: Workload, jobs: Sequence[LeaderChannel]) -> None:
        for counts in workload.rounds():
            async with self.peer.batch():
                sent = [[await self._prepare(job, count) for count in counts] for job in jobs]
            for job, prepares in zip(jobs, sent):
                await self._expect_votes(job, prepares)
            async with self.peer.batch():
                for job, prepares in zip(jobs, sent):
                    for prepare in prepares:
                        await job.commit(prepare.height)

    async def finish(self, workload: Workload, jobs: Sequence[LeaderChannel]) -> None:
        await self._replicate(workload, jobs)
        for job in jobs:
            reader = await resume_at(self._client, job.group, job.group.session.prompt)
            await reader.started()
            await reader.read_to(job.blocks[job.height])
            await reader.ends(int(Finish.LENGTH))
            await job.dismiss(int(DismissReason.SESSION_ENDED))

    async def _prepare(self, job: LeaderChannel, count: int) -> m.Prepare:
        log = job.blocks[job.height]
        tokens = tuple(self.t.rng.choices(range(4, self.model.v), k=count))
        # A view's first block starts at the voter's committed position (clause Q-33).
        start = job.answer.committed if job.height == job.answer.height else len(log)
        prepare = job.prepare_of(log[:start], log[start:] + tokens, finish=job.group.session.finish_at(log + tokens))
        await self.peer.send(prepare, job.channel)
        job.height += 1
        job.blocks[job.height] = log + tokens
        return prepare

    async def _expect_votes(self, job: LeaderChannel, prepares: Sequence[m.Prepare]) -> None:
        """Votes are cumulative (Q-24), so only the last one is required."""
        valid = {(prepare.view, prepare.height, prepare.digest) for prepare in prepares}
        while True:
            vote = await self.peer.expect(m.Vote, job.channel, "Q-24")
            if (vote.view, vote.height, vote.digest) not in valid:
                raise Failed("Q-24", "VOTE matches no unanswered PREPARE", f"a height up to {job.height}", vote)
            if vote.height == job.height:
                return


class _StageDriver(Driver[MockHead]):
    async def connect(self) -> None:
        self.peer = await self.t.connect(features=LAYERS_FEATURES)
        offer = await offer_of(self.t)
        self.model = Model.parse(offer.name)
        self.max_context = min(offer.max_context, offer.slots or offer.max_context)

    def fits(self, workload: Workload) -> bool:
        return workload.context <= self.max_context

    async def open(self, workload: Workload) -> MockHead:
        return await reserve_stage(self.t, self.peer, slots=workload.context, max_context=workload.context)

    async def finish(self, workload: Workload, jobs: Sequence[MockHead]) -> None:
        (head,) = jobs
        rows = iter(chain(replace(workload, prompt=workload.context).prefix(self.t.rng, self.model)))
        chunk = min(MAX_ROWS, max_payload(self.peer) // ROW_BYTES)
        counts = [*(min(chunk, left) for left in range(workload.prompt, 0, -chunk)), *workload.steps]
        for start in range(0, len(counts), UNANSWERED_ROWS):
            async with self.peer.batch():
                for count in counts[start : start + UNANSWERED_ROWS]:
                    await head.ask(list(islice(rows, count)))
            while head.due:
                await head.answered()
        await self.peer.send(m.Vacate(), head.channel)


DRIVERS: dict[Role, type[Driver[Any]]] = {
    Role.LEADER: _LeaderDriver,
    Role.DRAFTER: _DrafterDriver,
    Role.VERIFIER: _VerifierDriver,
    Role.VOTER: _VoterDriver,
    Role.STAGE: _StageDriver,
}
"""A client has none, because it opens its own sessions."""

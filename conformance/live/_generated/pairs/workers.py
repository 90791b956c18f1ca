"""All-pairs tests of verifiers, drafters and pipeline stages: interrupting one job must not corrupt another.

Each class lists its test parameters. The cases combine their values in pairs, and play the node's peer with a mock.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, ClassVar

import trio

from conformance.live._kit.baseline import predictable_session
from conformance.live._kit.head import LAYERS_FEATURES, RowInput, reserve_stage
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.verifying import Assignment, assign, random_tree
from conformance.live._kit.pairwise import FAILURE, LINK_FACTORS, POLL_S, Scenario, excluded, register
from conformance.live._kit.peer import Peer
from conformance.live._kit.random_scenario import retry_if_overloaded
from conformance.live._kit.sessions import Session
from conformance.live._kit.solo import WATCH_S
from conformance.referee.links import REACTION_TIME_S
from dsdproto.registry import Feature, Role
from dsdproto.wire.messages import Detach, Release, Vacate

TREES = (int(Feature.TREES),)
SAMPLING: dict[str, dict[str, int]] = {
    "greedy": {"temperature": 0},
    "temperature": {},
    "top-k and top-p": {"top_k": 3, "top_p": 60000},
}
FACTORS = {
    "event": ("channel is closed", "ERROR", "link is lost"),
    "roles": ("alone", "with others"),  # Whether the mock peer announces additional roles.
    "limits": ("ample", "smallest"),
    **LINK_FACTORS,
}
SESSION_FACTORS = {
    "prefix": ("prompt", "committed tokens"),
    "other session": ("same link", "same link and contract", "another link"),
    "sampling": tuple(SAMPLING),
    **FACTORS,
}


class Worker(Scenario):
    """Shared steps. ``self.row`` holds this case's value for each parameter in ``factors``."""

    async def link(self, features: tuple[int, ...]) -> Peer:
        """Connect a mock peer with this case's roles and limits."""
        others = (Role.CLIENT, Role.DRAFTER) if self.row["roles"] == "with others" else ()
        limits = {"max_payload": 65536, "max_channels": 1} if self.row["limits"] == "smallest" else {}
        return await self.connect(self.t.usual_role, *others, features=features, **limits)

    async def event(self, peer: Peer, channel: int, closing: object) -> None:
        """Interrupt the job on ``channel``, and wait until the node has reacted."""
        if self.row["event"] == "link is lost":
            await self.disconnect(peer)
        else:
            await peer.send(FAILURE if self.row["event"] == "ERROR" else closing, channel)
        await self.settle()

    def twin(self, session: Session) -> Session:
        """Return a copy of the session with a new id."""
        return replace(session, id=self.t.rng.randbytes(16), committed=list(session.committed))


class Verifier(Worker):
    """The first session is interrupted and assigned again. Then both are verified in the same batches."""

    name, rows = "verifier", 24  # `rows` is the number of cases per run.
    factors: ClassVar = {
        "state": ("just assigned", "after a verdict", "VERIFY in flight"),
        "drafts": ("none", "right chain", "wrong chain", "tree"),
        "end": ("max_tokens", "stop token"),
        "optional fields": ("none", "model, domain, age_ms"),
        **SESSION_FACTORS,
    }

    async def play(self) -> None:
        row, first = self.row, await self.session()
        second = self.twin(first) if row["other session"] == "same link and contract" else await self.session()
        self.optional = {"model": first.model.name, "domain": self.t.rng.randbytes(32), "age_ms": 1000}
        peer = await self.link(TREES)
        other = await self.link(TREES) if row["other session"] == "another link" else peer
        jobs = [await self.assign(peer, first), await self.assign(other, second)]
        if row["state"] == "after a verdict":
            await jobs[0].ask(first.ahead(1))  # Run one VERIFY round and check its verdict.
        elif row["state"] == "VERIFY in flight":
            await peer.send(jobs[0].request(*self.drafts(jobs[0])), jobs[0].channel)
        await self.event(peer, jobs[0].channel, Release())
        retry_peer = await self.link(TREES) if peer.history.ended else peer
        jobs = [
            await self.assign(retry_peer, job.session) if job is jobs[0] or job.peer.history.ended else job
            for job in jobs
        ]
        while jobs := [job for job in jobs if job.session.finish_at(job.session.tokens) is None]:
            batch = [(job, self.drafts(job)) for job in jobs]
            for job, drafts in batch:
                await job.peer.send(job.request(*drafts), job.channel)
            for job, drafts in batch:
                await job.judge(*drafts)  # Wait for the verdict and check it.

    async def session(self) -> Session:
        """Return a session with this case's sampling, stop condition and prefix."""
        sampling = SAMPLING[self.row["sampling"]]
        session = await predictable_session(self.t, max_tokens=self.t.rng.randint(8, 11), **sampling)
        stream, _ = session.stream()
        if self.row["end"] == "stop token":
            late = [token for token in stream[5:-1] if token not in stream[:5]]
            session = replace(session, contract=replace(session.contract, stop_tokens=tuple(late[-1:])))
            self.missed |= set() if late else {"end"}  # Without a stop token, do not report this as covered.
        session.extend(stream[:2] if self.row["prefix"] == "committed tokens" else ())
        return session

    async def assign(self, peer: Peer, session: Session) -> Assignment:
        optional: dict[str, Any] = {} if self.row["optional fields"] == "none" else self.optional
        return await retry_if_overloaded(self.trial, partial(assign, peer, session, **optional))

    def drafts(self, job: Assignment) -> tuple[tuple[int, ...], tuple[int, ...] | None]:
        """Return the next round's draft tokens and their parents, which are None for a chain."""
        session, kind = job.session, self.row["drafts"]
        size = min(job.answer.max_nodes, session.max_context - session.position, 8)
        if kind == "tree" and size and Feature.TREES in job.peer.features:
            return random_tree(self.t.rng, session, size)
        if kind == "tree" or not size:
            self.missed.add("drafts")
        right = session.ahead(4)
        # The rejected tokens have to be rolled back in the cache.
        wrong = (right[0], *session.other(session.tokens + right[:1]), *right[2:])
        return {"none": (), "wrong chain": wrong}.get(kind, right)[:size], None


class Drafter(Worker):
    """The second session is interrupted. Then an ADVANCE changes the first, whose proposals must follow."""

    name, rows = "drafter", 26
    features: ClassVar = {"none": (), "TREES": (1,), "SCORES": (3,), "TREES and SCORES": (1, 3)}
    factors: ClassVar = {
        "credit of ATTACH": ("0", "1", "32"),
        "path": ("empty", "the target's", "off the drafts"),
        "credit of ADVANCE": ("absent", "0", "2", "48"),
        "window": ("1", "8"),
        "features": tuple(features),
        **SESSION_FACTORS,
    }
    impossible = excluded("path", ["empty"], "credit of ADVANCE", ["absent"]) | excluded(
        "event", ["link is lost"], "other session", ["same link", "same link and contract"]
    )

    async def play(self) -> None:
        row, features = self.row, self.features[self.row["features"]]
        new_session = partial(self.t.session, max_tokens=60, **SAMPLING[row["sampling"]])
        session, model = await new_session(), await self.t.model()
        session.extend(session.ahead(3 if row["prefix"] == "committed tokens" else 0))
        second = self.twin(session) if row["other session"] == "same link and contract" else await new_session()
        peer = await self.link(features)
        other = await self.link(features) if row["other session"] == "another link" else peer
        self.missed |= set() if peer.features == features else {"features"}
        width, window = 3 if Feature.TREES in peer.features else 1, int(row["window"])
        job = await attach(peer, session, model, credit=int(row["credit of ATTACH"]), window=window, width=width)
        interrupted = await attach(other, second, model, credit=4)
        if job.credit:
            await job.chance()  # Wait for a first draft, if the drafter sends any.
        await self.event(other, interrupted.channel, Detach(reason=0))
        await job.take_waiting()  # Check the proposals received so far.
        path = {"empty": (), "the target's": session.ahead(2)}.get(row["path"], session.other(session.tokens))
        credit = None if row["credit of ADVANCE"] == "absent" else int(row["credit of ADVANCE"])
        await job.advance(path, credit=credit, window=window if job.credit else None)
        # The referee enforces a lower credit only shortly after the drafter has read it.
        await peer.alive("H-2")  # PING round trip.
        read_at = self.trial.elapsed
        while not self.trial.referee.outlasts(read_at, self.trial.elapsed, REACTION_TIME_S):
            await trio.sleep(POLL_S)
        await job.take_waiting()
        await job.advance(session.other(session.tokens))
        if job.credit:
            await job.chance()
        else:  # Otherwise the channel could close before a forbidden proposal is sent.
            await trio.sleep(WATCH_S)
        await job.follows()  # A valid ADVANCE must be accepted, and a misplaced one refused.


class Stage(Worker):
    """A verifier's use of a pipeline stage is interrupted. The next one must be able to reuse its KV cache slots."""

    name, rows = "stage", 14
    factors: ClassVar = {
        "state": ("just seated", "after PASSED", "ROWS in flight"),
        "rows": ("chain", "tree"),
        **FACTORS,
    }

    def random_rows(self) -> list[RowInput]:
        tokens, tree = self.t.rng.sample(range(4, 64), 6), self.row["rows"] == "tree"
        return [(n, max(n - 1, 0) // (2 if tree else 1), token) for n, token in enumerate(tokens)]

    async def play(self) -> None:
        peer = await self.link(LAYERS_FEATURES)
        head = await reserve_stage(self.t, peer)  # Reserve the stage's layers as a mock verifier.
        if self.row["state"] != "just seated":
            await (head.compute if self.row["state"] == "after PASSED" else head.ask)(self.random_rows())
        await self.event(peer, head.channel, Vacate())
        peer = await self.link(LAYERS_FEATURES) if peer.history.ended else peer
        await (await reserve_stage(self.t, peer)).compute(self.random_rows())


TITLE = "Combinations of event, state, limits and roles: "
register(Verifier, Role.VERIFIER, TITLE + "each verdict is exact", "V-10", "V-11", "V-12", "S-SAMP-13")
register(Drafter, Role.DRAFTER, TITLE + "proposals respect prefix, credit and features", "D-6", "D-7", "D-13", "D-15")
register(Stage, Role.STAGE, TITLE + "each row is exact", "LY-2", "LY-5", needs=("LAYERS",), serial="seat")

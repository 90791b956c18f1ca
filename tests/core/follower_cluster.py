"""Simulated clusters with several verifiers."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from itertools import pairwise
from typing import Any

from dsdplab.simulator.world import ALL_FEATURES, SimLink
from dsdproto.policy._followers import FollowerPolicy
from dsdproto.registry import Role
from dsdproto.roles.leader import LeaderConfig
from dsdproto.roles.leader._followers import abreast
from dsdproto.roles.verifier import Verifier
from dsdproto.roles.work import VerifyWork
from dsdproto.state.names import TM1_LAYOUT, KvFormat
from tests.support.simulated_cluster import Cluster

ALWAYS_FOLLOW = LeaderConfig(following=FollowerPolicy(least_seconds=0.0))
NAMES = ("one", "two", "three")


class FollowerCluster(Cluster):
    """A leader without a model, and verifiers on separate machines. Prefill takes 2 ms per position."""

    def __init__(self, *names: str, leader: LeaderConfig = ALWAYS_FOLLOW, **verifier: Any) -> None:
        super().__init__(leader=leader)
        self.leader = self.leader_node()
        self.links_by_name: dict[str, SimLink] = {}
        for name in names or NAMES[:2]:
            self.target(name, leads=False, **verifier)
            self.world.nodes[name].run[Role.VERIFIER] = _with_latency(self.world.nodes[name].run[Role.VERIFIER][0])
            self.join(name)

    def join(self, name: str, features: frozenset[int] = ALL_FEATURES) -> None:
        self.links_by_name[name] = self.world.connect("leader", name, 0.001, features=features)

    def verifier(self, name: str) -> Verifier:
        machine = self.world.nodes[name].machine.roles[Role.VERIFIER]
        assert isinstance(machine, Verifier)
        return machine

    def serving(self) -> str:
        """Return the name of the only session's verifier."""
        (session,) = self.leader.sessions.values()
        assert session.verifier is not None
        return self.at(session.verifier.key[0])

    def at(self, link: int) -> str:
        """Return the name of the node at the other end of one of the leader's links."""
        return self.leader.links[link].node_id.rstrip(b"\0").decode()

    def wait_for_follower(self) -> str:
        """Run until a follower has caught up, and return its name."""
        (session,) = self.leader.sessions.values()
        self.finish(until=lambda: abreast(session) is not None)
        (worker,) = session.followers.values()
        return self.at(worker.key[0])

    def sent(self, sender: str, *kinds: type) -> list[Any]:
        return [message for _, name, _, message in self.world.log if name == sender and type(message) in kinds]

    def longest_pause(self, since: float) -> float:
        """Return the longest gap, in seconds, between VERDICTs at the leader."""
        times = [since, *(at for at, name, kind, _ in self.world.log if kind == "Verdict" and at >= since)]
        return max(after - before for before, after in pairwise(times))


def _with_latency(run: Any) -> tuple[Any, Any]:
    """Return an executor's (run, duration) pair: 12 ms per forward pass, plus 2 ms per row."""
    latest: list[Any] = [None, None]

    def timed(work: Any) -> Any:
        # The simulator asks for the duration first, which depends on the result.
        if latest[0] is not work:
            latest[:] = work, run(work)
        done = latest[1]
        if not isinstance(work, VerifyWork) or work.prefill is None:
            return done
        return replace(done, rows=done.rows + min(work.prefill.budget, len(work.prefill.prefix)))

    return timed, lambda work: 0.012 + 0.002 * getattr(timed(work), "rows", 0)


def prompt(length: int) -> tuple[int, ...]:
    return tuple((i * 7) % 500 for i in range(length))


KV_FORMAT = KvFormat(b"\x01" * 32, TM1_LAYOUT, 4096)  # numeric profile, the test model's KV layout, bytes per block


def _timed(run: Any) -> tuple[Any, Any]:
    """Simulate 12 ms per forward pass, 2 ms per row, and 1 ms per imported or exported KV block."""
    cost = [0.0]

    def timed(work: Any) -> Any:
        done = run(work)
        cost[0] = 0.001 if work.export else 0.012 + 0.002 * done.rows
        if work.prefill is not None:
            blocks, whole = len(work.prefill.blocks), min(work.prefill.budget, len(work.prefill.prefix))
            cost[0] += 0.001 * blocks if blocks else 0.002 * whole
        return done

    return timed, lambda work: cost[0]


class TransferCluster(FollowerCluster):
    """A cluster with KV transfer. ``intercept`` is called for each message of the state plane."""

    def __init__(self, *names: str, leader: LeaderConfig = ALWAYS_FOLLOW, **verifier: Any) -> None:
        super().__init__(*names, leader=leader, state=KV_FORMAT, **verifier)
        self.intercept: Any = None
        self.state_links: list[SimLink] = []
        connect = self.world.connect

        def connected(*ends: Any, **more: Any) -> SimLink:
            link = connect(*ends, **more)
            if ends[0] != "client" and ends[0] != "leader":  # they have no state
                link.intercept = self.intercept
                self.state_links.append(link)
            return link

        self.world.state_delay = 0.001
        self.world.connect = connected  # type: ignore[method-assign,assignment]
        for node in self.world.nodes.values():
            if Role.VERIFIER in node.run:
                node.run[Role.VERIFIER] = _timed(node.run[Role.VERIFIER][0])

    def imported_tokens(self, name: str) -> int:
        return self.verifier(name).exchange.counters.adopted

    def migrate(self, request: Any, features: frozenset[int] = ALL_FEATURES) -> float:
        """Migrate a session from its only verifier to a new one. Return the seconds until the new one serves it."""
        session = self.open(request, leader="leader", drafters=0)
        self.finish(until=lambda: len(self.streams[session]) >= 3)
        self.join("two", features)
        begin, machine = self.world.now, self.world.nodes["one"].machine
        self.world.perform("one", machine.leave(60.0, self.world.now))
        self.finish(until=lambda: not self.leader.sessions or self.serving() == "two")
        took = self.world.now - begin
        self.finish(session)
        self.check(session, request)
        return took


def with_wrong_tokens(run: Callable[[Any], Any], seeds: Collection[int], shift: int = 1) -> Callable[[Any], Any]:
    """Make a verifier return a wrong token wherever the target chooses one, in sessions with these seeds."""

    def run_with_wrong_tokens(work: Any) -> Any:
        done = run(work)
        walks = list(done.walks)
        for index, item in enumerate(work.score):
            if item.sampling.seed in seeds and not item.judges:  # It still audits others honestly.
                tokens = walks[index].tokens
                other = (tokens[-1] + shift) % 512
                walks[index] = replace(walks[index], tokens=(*tokens[:-1], other))
        return replace(done, walks=tuple(walks))

    return run_with_wrong_tokens

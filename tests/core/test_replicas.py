"""Verifiers with the same files and different engines serve one model (spec/replicas.md)."""

import random
from dataclasses import replace
from itertools import permutations
from types import SimpleNamespace

import pytest

from dsdplab.simulator.world import SimNode
from dsdpmodels.base import NumericProfile, promises_bits
from dsdpmodels.tm1 import tm1_target
from dsdproto._replicas import replica_ids, weight_ids
from dsdproto._scheduler.completion import Response, Route, choose_route
from dsdproto._scheduler.planner import DraftPlanner
from dsdproto.node import NodeMachine
from dsdproto.registry import CommitProfile, ErrorCode, Role
from dsdproto.roles.client import Completed
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.voter import Voter, VoterConfig
from dsdproto.wire.messages import Assign, Enlist, Followed, Opened
from reference_nodes.runtime.executors import VerifyExecutor
from tests.core.follower_cluster import ALWAYS_FOLLOW, FollowerCluster, _with_latency, prompt
from tests.support.simulated_cluster import Cluster, contract, hello, offer, target_only

SOURCE = b"s" * 32
NOTARY = SimpleNamespace(certificate=b"certificate", sign=lambda stretch: (1, b"signature"))
CPU = NumericProfile("packed", "f32", "built-in")
# Each profile gets another test model, so that every token shows which one generated it.
MACHINES = {
    "cpu": (CPU, SOURCE, 1),
    "cpu2": (CPU, SOURCE, 1),
    "old cpu": (CPU, None, 1),
    "gpu": (NumericProfile("file", "f16", "CUDA", identical=False), SOURCE, 2),
    "mac": (NumericProfile("file", "f16", "Metal", identical=False), SOURCE, 3),
    "old gpu": (NumericProfile("file", "f16", "Vulkan", identical=False), None, 4),
    "torch": (NumericProfile("tensors", "bf16", "torch"), SOURCE, 5),
    "other file": (NumericProfile("other", "f16", "CUDA", identical=False), b"o" * 32, 6),
}


def options_of(name):
    return f"v=512,s={MACHINES[name][2]}"


def offer_of(name, max_context=4096):
    profile, source, _ = MACHINES[name]
    model = offer(Role.VERIFIER, "m", max_context=max_context, profile=profile.digest if profile.identical else None)
    return replace(model, profile_text=profile.text, source=source)


class MixedCluster(FollowerCluster):
    """Leaders without a model, and verifiers. The first verifier is the default."""

    def __init__(self, *names, leader=ALWAYS_FOLLOW, leaders=("leader",)):
        Cluster.__init__(self, leader=leader)
        self.leaders = {}
        for name in leaders:
            machine = NodeMachine(hello(name, [Role.LEADER, Role.VOTER], []))
            machine.roles[Role.LEADER] = Leader(leader, machine.channel)
            machine.roles[Role.VOTER] = Voter(VoterConfig(), machine.hello.node_id)
            self.world.add(SimNode(name, machine))
            for other in self.leaders:
                self.world.connect(name, other, 0.001)
            self.leaders[name] = machine.roles[Role.LEADER]
        self.leader = self.leaders["leader"]
        for name in names:
            self.add(name)

    def add(self, name, slowdown=1, max_context=4096):
        model = offer_of(name, max_context)
        verifier = Verifier(VerifierConfig(model, checks=model.profile is not None, notary=NOTARY))
        node = SimNode(name, NodeMachine(hello(name, [Role.VERIFIER], [model]), {Role.VERIFIER: verifier}))
        run, duration = _with_latency(VerifyExecutor(tm1_target(options_of(name))).run)
        node.run[Role.VERIFIER] = run, lambda work: slowdown * duration(work)
        self.world.add(node)
        for leader in self.leaders:
            self.world.connect(leader, name, 0.001)

    def start(self, request, tokens=10, **options):
        session = self.open(request, leader="leader", drafters=0, **options)
        self.finish(until=lambda: len(self.streams[session]) >= tokens)
        return session

    def probe(self):
        """Time the verifiers, as `dsdp up` does."""
        nodes = tuple(peer.node_id for peer in self.leader.verifiers.values())
        effects = self.leader.prefer(nodes, self.world.now)
        self.world.perform("leader", self.world.nodes["leader"].machine.perform(Role.LEADER, effects, self.world.now))
        self.world.run()

    def check_parts(self, session, request, first, second):
        """Assert that ``first`` began the stream, and that ``second`` continued from exactly those tokens."""
        assert isinstance(self.ends[session], Completed)
        tokens, alone = tuple(self.streams[session]), target_only(request, options_of(first))
        at = next(at for at, token in enumerate(tokens) if token != alone[at])
        rest = replace(request, prompt=request.prompt + tokens[:at], max_tokens=request.max_tokens - at)
        assert at > 0 and tokens[at:] == target_only(rest, options_of(second))


@pytest.mark.parametrize("followers", [0, 1])
@pytest.mark.parametrize(("first", "second"), list(permutations(["cpu", "gpu", "mac", "torch"], 2)))
def test_session_continues_on_an_unlike_replica(first, second, followers):
    cluster, request = MixedCluster(first, "other file", second), contract()
    session = cluster.start(request, followers=followers)
    cluster.world.crash(first)
    cluster.finish(session)
    cluster.check_parts(session, request, first, second)
    (opened,) = cluster.sent("leader", Opened)
    assert opened.profile == bytes(32) and not promises_bits(opened.profile_text)
    assert {assign.sources for assign in cluster.sent("leader", Assign)} == {None}


@pytest.mark.parametrize("names", [("old cpu", "gpu", "cpu"), ("cpu", "old gpu", "gpu"), ("gpu", "old gpu")])
def test_node_without_a_source_is_recognized_by_its_engines_weights(names):
    cluster, request = MixedCluster(*names), contract()
    session = cluster.start(request)
    for name in (*names[2:], names[0]):
        cluster.world.crash(name)
    cluster.finish(session)
    cluster.check_parts(session, request, *names[:2])


def test_replica_that_loads_after_the_failure_continues():
    cluster, request = MixedCluster("gpu"), contract()
    session = cluster.start(request)
    cluster.world.crash("gpu")
    cluster.add("cpu")
    cluster.finish(session)
    cluster.check_parts(session, request, "gpu", "cpu")


@pytest.mark.parametrize("other", ["cpu2", "old cpu", "other file", "old gpu"])
def test_profile_is_claimed_without_an_unlike_replica(other):
    cluster = MixedCluster("cpu", other)
    cluster.start(contract())
    assert cluster.sent("leader", Opened)[0].profile == CPU.digest


@pytest.mark.parametrize(("fields", "options"), [({"profile": CPU.digest}, {}), ({}, {"receipt": True})])
def test_required_profile_and_receipt_stay_on_that_profile(fields, options):
    cluster = MixedCluster("gpu", "cpu")
    session = cluster.start(contract(**fields), followers=1, **options)
    assert (cluster.serving(), cluster.sent("leader", Opened)[0].profile) == ("cpu", CPU.digest)
    cluster.world.crash("cpu")
    cluster.finish(session)
    assert cluster.ends[session].code == ErrorCode.VERIFIER_LOST


@pytest.mark.parametrize(
    ("first", "second", "receipt"), [("cpu", "gpu", False), ("gpu", "cpu", True), ("gpu", "other file", False)]
)
def test_later_verifier_cannot_break_what_was_claimed(first, second, receipt):
    cluster = MixedCluster(first)
    session = cluster.start(contract(), receipt=receipt)
    cluster.add(second)
    cluster.world.crash(first)
    cluster.finish(session)
    assert cluster.ends[session].code == ErrorCode.VERIFIER_LOST


@pytest.mark.parametrize("lost", [["cpu"], ["leader", "cpu"]])
def test_quorum_session_continues_on_a_replica(lost):
    cluster = MixedCluster("cpu", "other file", "gpu", leaders=("leader", "second", "third"))
    request = contract(commit=CommitProfile.QUORUM)
    session = cluster.start(request)
    for name in lost:
        cluster.world.crash(name)
    if "leader" in lost:
        cluster.finish(until=lambda: any(leader.totals.takeovers for leader in cluster.leaders.values()))
        cluster.resume(session, "second")
    cluster.finish(session)
    cluster.check_parts(session, request, "cpu", "gpu")
    assert {each.profile for each in cluster.sent("leader", Opened, Enlist)} == {bytes(32)}


def test_unlike_follower_may_disagree():
    cluster = MixedCluster("gpu", "cpu")
    session = cluster.start(contract(max_tokens=300), tokens=250, followers=1)
    assert any(each.differs is not None for each in cluster.sent("cpu", Followed))
    state = cluster.leader.sessions[session]
    assert state.followers and not state.doubted_verifiers


def test_audit_covers_only_the_part_with_a_profile():
    cluster = MixedCluster("gpu", "cpu", "cpu2", "torch", leader=LeaderConfig(audit=1.0))
    session = cluster.start(contract(), followers=1)
    generated = len(cluster.leader.sessions[session].committed)
    cluster.world.crash("gpu")
    cluster.world.run()
    (tally,) = cluster.leader.audits.verifiers.values()
    assert (tally.checked, tally.tokens, tally.wrong, tally.contradicted) == (1, 60 - generated, 0, 0)
    assert not cluster.leader.audits.waiting


@pytest.mark.parametrize(("slow", "fast"), [("cpu", "gpu"), ("gpu", "cpu")])
def test_requests_go_where_they_finish_first(slow, fast):
    cluster = MixedCluster()
    cluster.add(slow, slowdown=2)
    cluster.add(fast)
    cluster.probe()
    cluster.start(contract(prompt(300)), followers=1)
    assert cluster.serving() == fast
    sessions = [cluster.open(contract((n, *prompt(300))), leader="leader", followers=1) for n in range(1, 9)]
    cluster.finish(until=lambda: sessions[-1] in cluster.leader.sessions)
    served = {cluster.at(link): len(peer.served) for link, peer in cluster.leader.verifiers.items()}
    assert 0 < served[slow] < served[fast]


@pytest.mark.parametrize(("slowdown", "followers"), [(2, 1), (20, 0)])
def test_machine_that_cannot_keep_up_does_not_follow(slowdown, followers):
    cluster = MixedCluster("gpu")
    cluster.add("cpu", slowdown)
    cluster.probe()
    session = cluster.start(contract(), followers=1)
    assert len(cluster.leader.sessions[session].followers) == followers


def test_session_starts_on_a_short_context_and_moves_when_it_is_full():
    cluster, request = MixedCluster(), contract(max_tokens=700)
    cluster.add("gpu", max_context=600)
    cluster.add("cpu")
    session = cluster.start(request, followers=1)
    cluster.finish(session)
    cluster.check_parts(session, request, "gpu", "cpu")


@pytest.mark.parametrize(("profile", "chosen"), [(b"a", 0), (b"b", 1)])
def test_estimate_counts_a_shared_prefill_only_within_one_profile(profile, chosen):
    def route(forward_s, profile):
        planner = DraftPlanner()
        for _ in range(20):
            planner.forward.observe(1, forward_s)
        planner.measured_at = 0.0
        return Route(planner, uncached=4000, shares_prefill=True, profiles=frozenset({profile}))

    routes = [route(0.1, b"a"), route(0.08, profile)]
    assert choose_route(routes, Response(4000, 1, routes[0].planner.forward)) == chosen


@pytest.mark.parametrize("seed", range(20))
def test_replica_groups_partition_the_offers(seed):
    rng = random.Random(seed)
    sources = [None, *(bytes([number]) * 32 for number in range(6))]
    offers = [
        replace(offer_of("gpu"), profile_text=f"weights={rng.randrange(8)}\n", source=rng.choice(sources))
        for _ in range(8)
    ]
    groups = [replica_ids(each, rng.sample(offers, 8)) for each in offers]
    assert all(weight_ids(each) <= group for each, group in zip(offers, groups))
    assert all(one == other or not one & other for one, other in permutations(groups, 2))

"""With the sidecar's settings, an engine that never waits has drafts after a rejection. The clock is simulated."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dsdplab.simulator.world import SimNode
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles._external_verifier import ExternalVerifier
from dsdproto.roles.client import Clients
from dsdproto.roles.drafter import LOOKAHEAD, MAX_WIDTH
from dsdproto.roles.leader import Leader
from dsdproto.roles.work import Child, DraftDone
from dsdproto.trie import DraftTrie
from reference_nodes.engine.request import MAX_RETRY_S, EngineRequest, reopen_one
from reference_nodes.engine.sessions import best_chain
from reference_nodes.engine.sidecar import sidecar_leader_config
from tests.support.simulated_cluster import DRAFT_STEP_S, Cluster, contract, hello, offer

PASS_S = 0.5
MAX_DRAFTS = 4


class Engine:
    """One request. Its drafters always rank the tokens 0, 1, 2, ... with ``scores``."""

    def __init__(self, scores, num_drafters=1, step_s=DRAFT_STEP_S, **config):
        def draft(work):
            children = tuple(Child(*each) for each in enumerate(scores))
            return DraftDone(tuple((children[: item.width],) * len(item.nodes) for item in work.expand), step_s)

        cluster = Cluster()
        self.world = cluster.world
        self.world.observe = lambda node, event: None  # Checking large tries after every event is slow.
        self.verifier = ExternalVerifier(offer(Role.VERIFIER, "engine"), MAX_DRAFTS)
        self.machine = NodeMachine(hello("target", [Role.CLIENT, Role.LEADER, Role.VERIFIER], [self.verifier.offer]))
        leader = Leader(sidecar_leader_config(self.verifier, 1), self.machine.channel)
        self.machine.roles.update({Role.CLIENT: Clients(), Role.LEADER: leader, Role.VERIFIER: self.verifier})
        self.world.add(SimNode("target", self.machine))
        for name in map(str, range(num_drafters)):
            self.drafter = cluster.drafter(name, 1.0, width=MAX_WIDTH, lookahead=LOOKAHEAD, **config)
            self.world.nodes[name].run[Role.DRAFTER] = draft, lambda work: step_s
        self.request = EngineRequest(self.verifier, self.machine, contract(max_tokens=1000), num_drafters)
        self.world.perform("target", self.request.open(self.world.now))

    def step(self, *tokens):
        """Sample ``tokens`` in one pass, and return the drafts that are ready at once."""
        done = []
        self.world.at(self.world.now + PASS_S, done.append, True)
        self.world.run(lambda: bool(done))
        self.world.perform("target", self.request.extend(tokens, self.world.now))
        self.world.perform("target", reopen_one([self.request], self.world.now))
        return best_chain(self.verifier, self.request.session, MAX_DRAFTS, self.machine)[1]


@pytest.mark.parametrize("correction", [1, MAX_WIDTH - 1])
def test_drafts_are_ready_after_a_likely_correction(correction):
    engine = Engine(scores=(28, 44, 81, 82, 83, 84))
    for _ in range(2):  # The drafter measures the length of a pass.
        assert engine.step(99) == ()
    assert engine.step(0)
    assert engine.step(correction)
    assert engine.verifier.ahead(engine.request.session) == [], "the drafter must learn of the correction at once"


@settings(max_examples=20)
@given(st.lists(st.tuples(st.integers(0, MAX_DRAFTS), st.booleans()), max_size=8))
@example([(0, False), (MAX_DRAFTS, True), (MAX_DRAFTS, True)])
def test_drafter_learns_of_every_token_of_an_engine_that_waits(passes):
    # This drafter stops a few tokens after the prefix that it knows, so a late verdict shortens the next drafts.
    engine = Engine(scores=(16,))
    for num_accepted, is_predicted in passes:
        engine.step()  # The engine waits for drafts, so it takes more than the pending VERIFY has.
        engine.step(*[0] * num_accepted, 0 if is_predicted and num_accepted == MAX_DRAFTS else 99)
        assert engine.verifier.ahead(engine.request.session) == []
        assert engine.step() == (0,) * MAX_DRAFTS


def test_costs_choose_the_chain_only_among_several_drafters():
    trie = DraftTrie(1, bytes(32))
    trie.graft(1, trie.digest, (7, 8), (0, 0), 1, costs=(20, 19))
    assert [node.token for node in trie.best_path(1)] == [7]
    trie.graft(1, trie.digest, (8,), None, 2, costs=(5,))
    assert [node.token for node in trie.best_path(1)] == [8]


def test_identical_confident_drafters_stay_attached_and_leave_no_gaps():
    engine = Engine(scores=(0,), num_drafters=2)
    for _ in range(3):
        engine.step(99)
    for _ in range(20):
        assert engine.step(*[0] * (MAX_DRAFTS + 1)) == (0,) * MAX_DRAFTS
    assert len(engine.request.drafters) == 2


def test_drafter_without_spare_time_expands_one_node_per_step():
    engine = Engine(scores=(16, 16), step_s=PASS_S / 2)
    counters = engine.drafter.counters
    for _ in range(2):
        engine.step(0)
    engine.step(99)
    counters.expanded = counters.forwards = 0
    for _ in range(4):
        engine.step(0)
    assert counters.expanded == counters.forwards > 0


def test_retries_at_a_full_drafter_back_off():
    engine = Engine(scores=(0,), max_sessions=0)
    for _ in range(round(10 * MAX_RETRY_S / PASS_S)):
        engine.step(0)
    assert 10 <= engine.drafter.counters.refused <= 15

"""`dsdp status` says what a failure does to a cluster that has spare copies of its model."""

from types import SimpleNamespace

import pytest

from dsdproto.registry import Role
from reference_nodes.control._status import describe_fault_tolerance


@pytest.mark.parametrize(
    ("num_leaders", "num_voters", "safe", "phrase"),
    [
        (1, 3, False, "no other machine has the leader role"),
        (2, 0, False, "any one machine. With three voters"),
        (2, 2, False, "any one machine. With three voters"),
        (2, 3, True, "any one machine. With `--commit quorum`"),
    ],
)
def test_survival_needs_two_leaders_and_a_quorum_three_voters(num_leaders, num_voters, safe, phrase):
    roles = [[Role.LEADER] * (n < num_leaders) + [Role.VOTER] * (n < num_voters) for n in range(3)]
    hello, *others = (SimpleNamespace(node_id=bytes([n]) * 32, roles=roles[n]) for n in range(3))
    peers = [SimpleNamespace(hello=each, report=None) for each in others]
    snapshot = SimpleNamespace(hello=hello, peers=peers, voter_stopped=False)
    state = SimpleNamespace(snapshot=snapshot, machines=lambda: ([], 0), serving=lambda: True)
    has_quorum, text = describe_fault_tolerance(state, str)
    assert has_quorum == safe
    assert phrase in text

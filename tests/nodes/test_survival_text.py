"""`dsdp status` says that it counts voters when not every listed node is one."""

from types import SimpleNamespace

import pytest

from dsdproto.registry import Role
from reference_nodes.control._status import describe_fault_tolerance


@pytest.mark.parametrize(
    ("role", "ending"),
    [(Role.VOTER, "machines; this cluster has 1."), (Role.LEADER, "with the voter role; this cluster has 0.")],
)
def test_too_few_voters(role, ending):
    hello = SimpleNamespace(node_id=bytes(32), roles=(role,))
    snapshot = SimpleNamespace(hello=hello, peers=[], voter_stopped=False)
    state = SimpleNamespace(snapshot=snapshot, machines=lambda: ([], 0), serving=lambda: True)
    survived, text = describe_fault_tolerance(state, str)
    assert not survived
    assert text.endswith(ending)

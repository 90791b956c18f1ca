"""A leader says why a drafter contributes nothing."""

import pytest

from dsdproto.registry import Role
from reference_nodes.drafter_status import unused_drafters
from tests.support.simulated_cluster import Cluster, contract


def reasons(cluster):
    """Return the leader's reason code for each drafter that contributes nothing."""
    leader = cluster.world.nodes["target"].machine.roles[Role.LEADER]
    return list(unused_drafters(leader).values())


@pytest.mark.parametrize(
    ("agreement", "options", "expected"),
    [
        (0.9, {}, []),
        (0.9, {"digest": bytes(32)}, ["vocabulary"]),  # another vocabulary than the target's
        (0.9, {"context": 2}, ["error"]),  # a context length of two tokens
        (0.9, {"step": 1000.0}, ["silent"]),  # 1000 seconds per draft step
        (0.0, {}, ["wrong"]),
    ],
)
def test_the_reason_after_a_session(agreement, options, expected):
    """The drafter matches the target at the rate `agreement`. A useful drafter gets no reason code."""
    cluster = Cluster()
    cluster.target()
    cluster.drafter("one", agreement, **options)
    cluster.finish(cluster.open(contract(max_tokens=40)))
    assert reasons(cluster) == expected


def test_a_distant_drafter_is_late():
    cluster = Cluster(delay=0.3)
    cluster.target()
    cluster.drafter("one", 0.99)
    cluster.finish(cluster.open(contract(max_tokens=60)))
    assert reasons(cluster) == ["late"]


def test_a_client_may_allow_no_drafters():
    cluster = Cluster()
    cluster.target()
    cluster.drafter("one", 0.9)
    cluster.finish(cluster.open(contract(), drafters=0))
    assert reasons(cluster) == ["unused"]


def test_one_of_two_equal_drafters_is_paused():
    cluster = Cluster()
    cluster.target()
    for name in ("one", "two"):
        cluster.drafter(name, 0.9)
    cluster.finish(cluster.open(contract(max_tokens=400)))
    assert reasons(cluster) == ["paused"]

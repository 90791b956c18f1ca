"""No Python loop runs over the prompt or the response in a round, in any role."""

from itertools import combinations

import pytest

from dsdproto.registry import CommitProfile
from tests.support.line_counts import LineCounts, assert_no_growth
from tests.support.simulated_cluster import Cluster, contract

NODES = ("ada", "bob", "cid")
EXTRA_TOKENS = 500
COUNTED_TOKENS = 50
MARGIN_TOKENS = 50


def count_lines(commit, extra):
    """Count the lines for some tokens in the middle of a response. It and its prompt have `extra` more tokens."""
    cluster = Cluster()
    for name in NODES:
        cluster.target(name, votes=True)
    for one, other in combinations(NODES, 2):
        cluster.world.connect(one, other, cluster.delay)
    cluster.drafter("dot", 0.8, leader="ada")
    start = MARGIN_TOKENS + extra
    request = contract(commit=commit, prompt=(3,) * start, max_tokens=start + COUNTED_TOKENS + MARGIN_TOKENS)
    session = cluster.open(request, leader="ada")
    cluster.finish(until=lambda: len(cluster.streams[session]) >= start)
    counts = LineCounts()
    with counts.counting():
        cluster.finish(until=lambda: len(cluster.streams[session]) >= start + COUNTED_TOKENS)
    assert any(file.endswith("drafter.py") for file, _ in counts)
    return counts


@pytest.mark.usual("quorum")
@pytest.mark.parametrize("commit", [CommitProfile.SOLO, CommitProfile.QUORUM], ids=["solo", "quorum"])
def test_round_cost_does_not_grow_with_the_prefix(commit):
    # The texts differ, and so do the draft trees. A loop over the prefix would run in each of about ten rounds.
    assert_no_growth(count_lines(commit, 0), count_lines(commit, EXTRA_TOKENS), 4 * EXTRA_TOKENS)

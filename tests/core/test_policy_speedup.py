"""The speedup that status reports."""

from dsdproto.policy._draft_speedup import Mean, Pace


def test_speedup_is_capped_at_tokens_per_round() -> None:
    """The target-only baseline was measured during another session's long prefill."""
    policy = Pace(drafted=Mean(0.03, 1.5, 20), alone=Mean(0.2, 1.0, 20))
    assert policy.speedup == 1.5

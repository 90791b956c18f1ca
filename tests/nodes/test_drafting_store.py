"""Drafting measurements survive a restart, and a damaged file costs only the measurements."""

import pytest

from reference_nodes.draft_models.store import encode, load
from tests.core.phones import LARGE_TARGET, NATIVE, HomeCluster


def test_a_restarted_leader_resumes_with_its_measurements(tmp_path):
    first, second, path = (
        HomeCluster(LARGE_TARGET, NATIVE),
        HomeCluster(LARGE_TARGET, NATIVE),
        tmp_path / "drafting.json",
    )
    first.seconds_per_token(60)
    path.write_bytes(encode(first.leader.planners))
    second.leader.planners = load(path)
    assert second.leader.planners and encode(second.leader.planners) == path.read_bytes()
    assert second.seconds_per_token(60) < LARGE_TARGET.step / 1.5


@pytest.mark.parametrize("content", [b"", b"[]", b"\xff", b'{"v": 1, "targets": [{"verifier": 3}]}'])
def test_a_damaged_file_is_ignored(tmp_path, content):
    (path := tmp_path / "drafting.json").write_bytes(content)
    assert load(path) == {}

"""How long a command waits for the nodes that it has started."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from reference_nodes.cli.processes import READY_SECONDS, Child, ChildFailed, Nursery


@pytest.mark.parametrize(("event", "periods"), [("loading", 5), ("other", 1)])
def test_only_a_child_that_is_loading_gets_more_time(tmp_path: Path, event: str, periods: int) -> None:
    child = Child("target", Mock(), tmp_path / "target.log")

    async def write() -> None:
        for _ in range(0, int(3.5 * READY_SECONDS), 15):
            child.take({"event": event})
            await trio.sleep(15)

    async def wait() -> float:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            begun = trio.current_time()
            with pytest.raises(ChildFailed, match="target is not ready"):
                await Nursery(tmp_path, tmp_path, nursery).wait_ready(child)
            nursery.cancel_scope.cancel()
        return trio.current_time() - begun

    assert trio.run(wait, clock=MockClock(autojump_threshold=0)) == periods * READY_SECONDS


def test_a_child_that_is_ready_at_the_deadline_is_accepted(tmp_path):
    """After Ctrl-Z and `fg`, the deadline and the child's output arrive together."""
    child = Child("node", None, tmp_path / "log", ready={"event": "ready"})
    missing = Child("missing", None, tmp_path / "log")

    async def main():
        children = Nursery(tmp_path, tmp_path, None)
        await children.wait_ready(child, seconds=0)
        with pytest.raises(ChildFailed, match=r"^missing is not ready"):
            await children.wait_ready(child, missing, seconds=0)

    trio.run(main)

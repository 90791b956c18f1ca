"""Count executed Python lines, to find work that grows with the input without measuring time."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager


class LineCounts(Counter):
    """Executions by (file, line number), in libraries too."""

    def trace(self, frame, event, _arg):
        """A function for `sys.settrace`."""
        if event == "line":
            self[frame.f_code.co_filename, frame.f_lineno] += 1
        return self.trace

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Count what this thread executes within the block."""
        previous = sys.gettrace()
        sys.settrace(self.trace)
        try:
            yield
        finally:
            sys.settrace(previous)


def assert_no_growth(short: LineCounts, long: LineCounts, tolerance: int) -> None:
    """Fail if a line ran more than `tolerance` times more often for the long input."""
    assert short and long, "nothing was counted"
    grown = [
        f"{file}:{line} ran {count} times instead of {short[file, line]}"
        for (file, line), count in long.most_common()
        if count > short[file, line] + tolerance
    ]
    assert not grown, "\n".join(grown[:20])

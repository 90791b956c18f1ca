"""The one table formatter."""

from hypothesis import given
from hypothesis import strategies as st
from wcwidth import wcswidth

from reference_nodes.display.tables import aligned


def test_the_first_column_is_left_aligned() -> None:
    assert aligned([("name", "size"), ("模型", "1")]) == ["name  size", "模型     1"]


@given(st.lists(st.tuples(*[st.text("ab 模é")] * 3), min_size=1), st.integers(0, 3))
def test_all_lines_are_equally_wide(rows, left) -> None:
    assert len(set(map(wcswidth, aligned(rows, left)))) == 1

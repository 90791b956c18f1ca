"""`dsdp up` recommends a better model if it fits in memory and is fast enough."""

from __future__ import annotations

from dsdpmodels._memory_check import KNOWN
from reference_nodes.control._model_advice import better_than


def test_a_better_model_is_recommended_where_it_fits_and_is_quick_enough() -> None:
    small, middle, large = (KNOWN[name] for name in ("smollm2", "smollm2-360m", "smollm2-1.7b"))
    plenty, quick = 64 * 10**9, 10**11

    def recommended(weights: int, room: float = plenty, rate: float = quick, four: bool = False) -> str | None:
        found = better_than(weights, four, int(room), rate)
        return found and found.name

    assert (
        recommended(small) == recommended(middle) == "smollm2-1.7b"
        and recommended(large) is recommended(large, four=True) is None
    )
    assert recommended(small, room=3e9) == recommended(small, rate=8e9) == "smollm2-1.7b:q4"
    assert recommended(small, room=1e9) == "smollm2-360m" and recommended(small, rate=1e9) == "smollm2-360m:q4"
    assert recommended(small, room=1e8) is None
    found = better_than(small, False, 3 * 10**9, quick)
    assert found is not None and round(found.slower) == 4 and "1.4 GB of memory" in found.text()

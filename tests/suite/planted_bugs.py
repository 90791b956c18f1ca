"""Run cases that are expected to fail, even on a busy machine."""

from unittest.mock import patch

from conformance import stalls

MIN_STALL_S = 5.0


def ignore_short_stalls():
    """Return a context in which only a long stall of the suite turns FAIL into INCONCLUSIVE.

    With 100,000 tokens, the suite's own computation exceeds the usual half second in every attempt on a busy machine.
    """
    return patch.object(stalls, "NOTABLE", MIN_STALL_S)

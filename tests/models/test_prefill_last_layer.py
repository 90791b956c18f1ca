"""A prefill skips most of the last layer, without changing any logits or exported state."""

import numpy as np
import pytest

from dsdpmodels.base import TreeRequest
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.loading import load_target
from dsdpmodels.own.engine import PROMPT_TAIL
from dsdproto.registry import STATE_BLOCK
from tests.support.tiny_llama import SMALL, write_model

SEED = 4
LENGTH = 2 * STATE_BLOCK + PROMPT_TAIL + 9


@pytest.mark.parametrize("chunk", [7, LENGTH])
def test_skipped_rows_are_computed_on_demand(tmp_path, chunk):
    target = load_target(ModelFiles("llama", "random", write_model(tmp_path, SMALL), ""))
    prompt = np.random.default_rng(SEED).integers(0, 512, LENGTH).tolist()
    (expected,) = target.score([TreeRequest("scored", prompt[:1], prompt[1:], range(LENGTH - 1))])
    target.prefill("scored", prompt, 0)
    for _ in range(0, LENGTH, chunk):
        target.prefill("prefilled", prompt, chunk)
    for start in (0, STATE_BLOCK):
        assert target.export("prefilled", prompt, start) == target.export("scored", prompt, start)

    last_skipped = LENGTH - PROMPT_TAIL
    for length, recomputed in [(LENGTH, 0), (last_skipped + 1, 0), (last_skipped, 1), (STATE_BLOCK, 0), (1, 1)]:
        target.share("fork", "prefilled", length)
        before = target.counters.rows
        (found,) = target.score([TreeRequest("fork", prompt[:length])])
        assert found.row(0).tobytes() == expected.row(length - 1).tobytes(), f"seed {SEED}, length {length}"
        assert target.counters.rows - before == recomputed

    # After a rollback, skipped rows come back as drafts.
    (found,) = target.score([TreeRequest("prefilled", prompt[:STATE_BLOCK], [prompt[STATE_BLOCK]], [0])])
    assert found.row(1).tobytes() == expected.row(STATE_BLOCK).tobytes()

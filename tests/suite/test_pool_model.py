"""The suite's model of a pool's sequences and the reference's table, written separately, agree on what is valid."""

import copy
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from conformance.live._kit.pool_model import SequenceModel
from dsdproto._sequences import SequenceTable, runs_of
from dsdproto.errors import PeerError
from dsdproto.wire.messages import SequenceLimits


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 1 << 32), st.sampled_from([None, 0, 2, 512]), st.sampled_from([None, 1, 9]))
def test_both_accept_the_same_operations_and_runs(seed, rollback, window):
    rng, limits = random.Random(seed), SequenceLimits(sequences=3, rollback=rollback, window=window)
    model, table = SequenceModel(limits), SequenceTable(limits, 1000)
    for _ in range(30):
        for _ in range(rng.randrange(6)):
            if model.allows(operation := model.random_operation(rng)):
                model.operate(operation)
                table.operate(operation)
            else:
                with pytest.raises(PeerError):
                    copy.deepcopy(table).operate(operation)
        if not model.can_share(pair := rng.sample(range(3), 2)):
            with pytest.raises(PeerError):
                copy.deepcopy(table).append(runs_of([pair]))
        if rows := model.random_rows(rng, 2):
            model.append(rows)
            table.append(runs_of([sequences for sequences, _ in rows]))
        expected = [(len(positions), model.floor(each)) for each, positions in enumerate(model.sequences)]
        assert [(table.length(each), table.floor(each)) for each in range(3)] == expected

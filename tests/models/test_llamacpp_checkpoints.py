"""State checkpoints of llama.cpp's recurrent and windowed models, without the library."""

from __future__ import annotations

import numpy as np
from hypothesis import example, given
from hypothesis import strategies as st

from dsdpmodels.llamacpp._checkpoints import Checkpoints


@given(st.lists(st.tuples(st.integers(0, 4), st.integers(1, 4)), max_size=12))
@example([(0, 3), (1, 2)])  # back to one token before a checkpoint
def test_every_checkpoint_is_of_the_text_as_it_is_now(steps):
    marks, text = Checkpoints(), []
    for step, (back, forward) in enumerate(steps):
        del text[max(len(text) - back, 0) :]
        marks.drop_after(len(text))
        text += [step] * forward
        marks.make_room(len(text), len(text), 4)
        marks.states[len(text)] = np.array(text)
        assert all(state.tolist() == text[:at] for at, state in marks.states.items())

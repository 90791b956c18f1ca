"""Truncation never drops a part of the current turn that fits."""

from math import inf

from hypothesis import given
from hypothesis import strategies as st

from reference_nodes.text.prompt.truncation import truncate

CONTEXT_TOKENS = 400
PROMPT_BUDGET = 300


def message(role, length, **fields):
    return {"role": role, "content": "x" * length, **fields}


def count_tokens(messages):
    count = sum(4 + len(each["content"]) for each in messages)
    return count if count < CONTEXT_TOKENS else inf


LENGTHS = st.integers(1, 120)
QUESTIONS = st.lists(LENGTHS.map(lambda length: message("user", length)), min_size=1, max_size=3)
TOOL_STEPS = st.tuples(LENGTHS, QUESTIONS | st.just([])).map(
    lambda step: [message("assistant", 1, tool_calls=["call"]), message("tool", step[0]), *step[1]]
)
TURNS = st.tuples(QUESTIONS, st.lists(TOOL_STEPS, max_size=2)).map(lambda turn: sum(turn[1], turn[0]))


@given(st.lists(TURNS, max_size=6), TURNS)
def test_the_current_turn_stays_whole_if_it_fits(earlier, current):
    system = [message("system", 10)]
    chat = [*system, *(each for turn in earlier for each in (*turn, message("assistant", 20))), *current]
    kept = truncate(chat, count_tokens, PROMPT_BUDGET, PROMPT_BUDGET, CONTEXT_TOKENS)
    if count_tokens(system + current) < inf:
        assert kept[0] == system[0] and kept[-len(current) :] == current
        assert count_tokens(kept) <= max(PROMPT_BUDGET, count_tokens(system + current))


def test_current_turn_may_use_the_response_budget():
    turn = [message("user", 320), message("user", 9)]
    assert (
        truncate(
            [message("user", 9), message("assistant", 9), *turn],
            count_tokens,
            PROMPT_BUDGET,
            PROMPT_BUDGET,
            CONTEXT_TOKENS,
        )
        == turn
    )


def test_a_turn_that_cannot_fit_loses_its_first_messages():
    turn = [message("user", 500), message("user", 9)]
    assert truncate(turn, count_tokens, PROMPT_BUDGET, PROMPT_BUDGET, CONTEXT_TOKENS) == turn[1:]

"""The suite checks clause E-1 in every case: the required and forbidden contents of an ERROR."""

from __future__ import annotations

from base64 import b64encode

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from conformance.live._kit.error_checks import faults, prompt_of
from conformance.live._kit.sessions import Model, make_session
from dsdproto.registry import ErrorCode, MessageType
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Attach, Error

TOKENS = (11, 4000, 33, 777, 5)
PROMPT = b"".join(token.to_bytes(3, "big") for token in TOKENS)
SECRET = bytes(range(100, 116))


def findings(
    text: str = "the round is 3, not 2", clause: str = "V-2", code: int = ErrorCode.MESSAGE_INVALID
) -> list[str]:
    """Return the descriptions of the violations that the suite finds in this ERROR."""
    error = Error(code=int(code), clause=clause, text=text)
    return [fault.finding.said for fault in faults(error, [b"", PROMPT], [SECRET])]


@pytest.mark.parametrize("clause", ["V-2", "S-PFX-3", "S-TM1-1", "TRIE-5", "S-SAMP-10"])
def test_a_clause_is_named(clause: str) -> None:
    assert findings(clause=clause) == []


@pytest.mark.parametrize("clause", ["", "V", "V-7r2", "clause V-7", "v-7", "V-7, V-8"])
def test_invalid_clause_id_is_detected(clause: str) -> None:
    assert findings(clause=clause) == ["ERROR MESSAGE_INVALID does not name the clause that was broken"]


def test_overload_needs_no_clause() -> None:
    assert findings(clause="", code=ErrorCode.OVERLOADED) == []
    assert findings(clause="", code=ErrorCode.INTERNAL) == []


@pytest.mark.parametrize(
    "text",
    [
        f"prompt {list(TOKENS)} is too long",
        "prompt=(11, 4000, 33, 777, 5)",
        "contract a1" + PROMPT.hex(),
        "contract A1" + PROMPT.hex().upper(),
        "tokens 4000 33 777",
    ],
)
def test_a_prompt_in_a_text_is_found(text: str) -> None:
    assert findings(text) == ["the text of ERROR MESSAGE_INVALID contains the prompt"]


@pytest.mark.parametrize("text", ["token 4000 of a vocabulary of 4000", "11, 33 and 777", "position 4000, 33 allowed"])
def test_the_values_that_are_wrong_may_be_named(text: str) -> None:
    assert findings(text) == []


# These tokens also match at offsets inside a token, which must not count.
SIMILAR_TOKENS = st.sampled_from([0, 1, 1 << 8, 1 << 16, (1 << 24) - 1])


@example([1] * 10, (1 << 8,) * 3, True)
@given(st.lists(SIMILAR_TOKENS, min_size=10, max_size=60), st.tuples(*[SIMILAR_TOKENS] * 3), st.booleans())
def test_leak_is_three_consecutive_prompt_tokens(prompt, quoted, decimal):
    text = str(list(quoted)) if decimal else "".join(f"{token:06x}" for token in quoted)
    error = Error(code=int(ErrorCode.MESSAGE_INVALID), clause="V-2", text=text)
    found = list(faults(error, [b"".join(token.to_bytes(3, "big") for token in prompt)]))
    assert bool(found) == (quoted in zip(prompt, prompt[1:], prompt[2:], strict=False))


def test_number_too_large_for_a_token_is_no_leak() -> None:
    assert findings(f"11 4000 {(1 << 24) + 33}") == []


@pytest.mark.parametrize("encoded", [SECRET.hex(), SECRET.hex().upper(), b64encode(SECRET).decode()])
def test_a_secret_in_a_text_is_found(encoded: str) -> None:
    assert findings(f"wrong secret {encoded}") == ["the text of ERROR MESSAGE_INVALID contains a secret"]


def test_the_prompt_is_that_of_the_opening_message() -> None:
    import random

    session = make_session(random.Random(1), Model(4096), prompt=TOKENS)
    attach = Attach(session=session.id, contract=session.contract, committed=(), credit=1, window=1, width=1)
    assert prompt_of(MessageType.ATTACH, encode_payload(attach)) == PROMPT
    assert prompt_of(MessageType.ADVANCE, encode_payload(attach)) == b""
    assert prompt_of(MessageType.ATTACH, b"\xff") == prompt_of(MessageType.ATTACH, b"\xa1\x02\x05") == b""

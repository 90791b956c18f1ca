"""Checks applied to every ERROR that the node sends, in any case: required and forbidden contents (clause E-1)."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Iterable, Iterator
from typing import Any

from conformance.trial import Trial
from conformance.verdict import Failed
from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode, MessageType
from dsdproto.wire import cbor
from dsdproto.wire.messages import Error

CLAUSE = re.compile(r"[A-Z][A-Z0-9]*(-[A-Z][A-Z0-9]*)?-\d+")
LOCAL_FAILURES = frozenset(
    {
        ErrorCode.HEARTBEAT_TIMEOUT, ErrorCode.HANDSHAKE_TIMEOUT, ErrorCode.INTERNAL, ErrorCode.SHUTTING_DOWN,
        ErrorCode.OVERLOADED, ErrorCode.COMPUTE_FAILED, ErrorCode.VERIFIER_LOST, ErrorCode.QUORUM_UNAVAILABLE,
        ErrorCode.QUORUM_LOST,
    }
)  # fmt: skip
"""Codes that report the node's own condition rather than a violation, and so need not name a clause."""
WITH_CONTRACT = frozenset({MessageType.OPEN, MessageType.ATTACH, MessageType.ASSIGN, MessageType.ENLIST})
TOKEN_BYTES = 3
LEAK_TOKENS = 3
"""Number of consecutive prompt tokens that an error text would not contain by chance."""
HEX_NGRAM = re.compile(rf"(?=([0-9a-fA-F]{{{2 * TOKEN_BYTES * LEAK_TOKENS}}}))")  # The lookahead finds overlaps.


def prompt_of(type_: int, payload: bytes) -> bytes:
    """Return the prompt's token string from an opening message, valid or not, or empty bytes if it has none."""
    if type_ not in WITH_CONTRACT:
        return b""
    try:
        item: Any = cbor.decode(payload)
    except PeerError:
        return b""
    for key in (2, 1):  # The message's `contract`, then its `prompt`.
        item = item.get(key) if isinstance(item, dict) else None
    return item if isinstance(item, bytes) else b""


def faults(error: Error, prompts: Iterable[bytes], secrets: Iterable[bytes] = ()) -> Iterator[Failed]:
    """Yield the ERROR's violations. Its text must contain none of ``prompts`` (token strings) or ``secrets``."""
    name = ErrorCode(error.code).name if error.code in ErrorCode._value2member_map_ else f"{error.code:#06x}"
    if error.code not in LOCAL_FAILURES and not CLAUSE.fullmatch(error.clause):
        reason = f"ERROR {name} does not name the clause that was broken"
        yield Failed("E-1", reason, "an id such as D-7", error.clause or "an empty text")
    if any(_leaks_prompt(error.text, prompt) for prompt in prompts):
        yield Failed("E-1", f"the text of ERROR {name} contains the prompt", "only the invalid values", error.text)
    if any(
        encoded.lower() in error.text.lower()
        for secret in secrets
        for encoded in (secret.hex(), b64encode(secret).decode())
    ):
        yield Failed("E-1", f"the text of ERROR {name} contains a secret", "none", error.text)


def check_error(trial: Trial, error: Error, prompts: Iterable[bytes] = (), secrets: Iterable[bytes] = ()) -> None:
    """Record each of the ERROR's violations in the trial once, without ending the case."""
    recorded = {(finding.clause, finding.said) for finding in trial.findings}
    for fault in faults(error, prompts, secrets):
        found = fault.finding
        if (found.clause, found.said) not in recorded:
            trial.failed(found.clause, found.said, found.wanted, found.got)


def _leaks_prompt(text: str, prompt: bytes) -> bool:
    """Return whether the text contains consecutive tokens of the prompt, in decimal or hexadecimal.

    This searches the prompt for the text's n-grams. Indexing a long prompt instead would stall the event loop, which
    makes the case inconclusive.
    """
    for ngram in _token_ngrams(text):
        at = prompt.find(ngram)
        while at >= 0:
            if at % TOKEN_BYTES == 0:
                return True
            at = prompt.find(ngram, at + 1)
    return False


def _token_ngrams(text: str) -> set[bytes]:
    """Return every token string of ``LEAK_TOKENS`` tokens that the text spells out."""
    ngrams = {bytes.fromhex(digits) for digits in HEX_NGRAM.findall(text)}
    numbers = [int(number) for number in re.findall(r"\d+", text)]
    for at in range(len(numbers) - LEAK_TOKENS + 1):
        tokens = numbers[at : at + LEAK_TOKENS]
        if max(tokens) < 256**TOKEN_BYTES:
            ngrams.add(b"".join(token.to_bytes(TOKEN_BYTES, "big") for token in tokens))
    return ngrams

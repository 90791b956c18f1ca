"""Time a draft model's prefill and decoding, alternating between WebAssembly in a browser tab and the native engine."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from dsdplab.bench._phone.tab import Tab
from dsdplab.profile.measure import Report
from dsdpmodels.base import Candidates, DraftBackend, ExpandRequest

PROMPT, POSITIONS = 128, 176
"""Each repetition prefills `PROMPT` tokens, then decodes one token at a time up to `POSITIONS`."""
REPETITIONS = 5
NATIVE = "native"


@dataclass(slots=True)
class Times:
    """Single-thread CPU seconds per token, one value per repetition."""

    draft_token: list[float] = field(default_factory=list)
    prompt_token: list[float] = field(default_factory=list)


class Native:
    """The built-in engine, behind the same interface as :class:`Tab`."""

    def __init__(self, backend: DraftBackend) -> None:
        self._backend = backend

    def prefill(self, prompt: Sequence[int]) -> None:
        self._backend.release(NATIVE)
        self.candidates(prompt)

    def draft(self, text: Sequence[int], first: int) -> None:
        """Decode one token at a time from position ``first``."""
        for length in range(first + 1, len(text) + 1):
            self.candidates(text[:length])

    def candidates(self, text: Sequence[int]) -> Candidates:
        return self._backend.expand([ExpandRequest(NATIVE, tuple(text))])[0][0]


def time_steps(tab: Tab, native: Native, token_ids: Sequence[int], progress: Report) -> dict[str, Times]:
    """Return the times for each kind of WebAssembly module, and for "native".

    :param token_ids: the tokens to build the sequence from.
    """
    # No token occurs twice: in a repetitive sequence, the native engine would compute extra rows ahead.
    text = list(dict.fromkeys([*token_ids, *range(POSITIONS)]))[:POSITIONS]
    engines: dict[str, tuple[Callable[[], float], Callable[..., None], Callable[..., None]]] = {
        NATIVE: (time.thread_time, native.prefill, native.draft),
        **{kind: (tab.clock, partial(tab.prefill, kind), partial(tab.draft, kind)) for kind in tab.kinds},
    }
    found = {name: Times() for name in engines}
    for repetition in range(REPETITIONS + 1):
        progress("draft tokens", repetition, REPETITIONS + 1)
        for name, (clock, prefill, draft) in engines.items():
            begin = clock()
            prefill(text[:PROMPT])
            prefill_end = clock()
            draft(text, PROMPT)
            if repetition:  # The first repetition is warm-up, while the browser optimizes its modules.
                found[name].draft_token.append((clock() - prefill_end) / (POSITIONS - PROMPT))
                found[name].prompt_token.append((prefill_end - begin) / PROMPT)
    return found

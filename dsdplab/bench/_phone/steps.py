"""What a draft token and a prompt token take: the tab's modules and the native engine in turn, on the same text."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from dsdplab.bench._phone.tab import Tab
from dsdplab.profile.measure import Report
from dsdpmodels.base import Candidates, DraftBackend, ExpandRequest

PROMPT, POSITIONS = 128, 176
"""A turn reads so many tokens as a prompt, and goes on one by one to the second number."""
TURNS = 5
NATIVE = "native"


@dataclass(slots=True)
class Times:
    """Processor time of one thread in seconds, one value for each turn."""

    draft_token: list[float] = field(default_factory=list)
    prompt_token: list[float] = field(default_factory=list)


class Native:
    """The own engine: it reads, drafts and guesses as a :class:`Tab` does."""

    def __init__(self, backend: DraftBackend) -> None:
        self._backend = backend

    def read(self, prompt: Sequence[int]) -> None:
        self._backend.release(NATIVE)
        self.guess(prompt)

    def draft(self, text: Sequence[int], first: int) -> None:
        for length in range(first + 1, len(text) + 1):
            self.guess(text[:length])

    def guess(self, text: Sequence[int]) -> Candidates:
        return self._backend.expand([ExpandRequest(NATIVE, tuple(text))])[0][0]


def time_steps(tab: Tab, native: Native, words: Sequence[int], progress: Report) -> dict[str, Times]:
    """By kind of module, and "native".

    :param words: ids that the text is made of.
    """
    # No token comes twice. Where a text repeats itself, the native engine computes further rows ahead.
    text = list(dict.fromkeys([*words, *range(POSITIONS)]))[:POSITIONS]
    ways: dict[str, tuple[Callable[[], float], Callable[..., None], Callable[..., None]]] = {
        NATIVE: (time.thread_time, native.read, native.draft),
        **{kind: (tab.clock, partial(tab.read, kind), partial(tab.draft, kind)) for kind in tab.kinds},
    }
    found = {name: Times() for name in ways}
    for turn in range(TURNS + 1):
        progress("draft tokens", turn, TURNS + 1)
        for name, (clock, read, draft) in ways.items():
            begin = clock()
            read(text[:PROMPT])
            between = clock()
            draft(text, PROMPT)
            if turn:  # During the first one the browser optimises its modules.
                found[name].draft_token.append((clock() - between) / (POSITIONS - PROMPT))
                found[name].prompt_token.append((between - begin) / PROMPT)
    return found

"""How far a session can go back where cutting its cache does not suffice: with recurrent layers or a sliding window.

A *mark* is a copy of the recurrent state and of the window, at one length of the text. Going back to it is exact, and
what came after it is computed again.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

NEAR = 16
"""Positions by which a mark keeps clear of where texts part: chat templates rewrite the last few of a prompt."""


@dataclass(slots=True)
class Marks:
    """Of one session. All numbers are lengths of its text."""

    states: dict[int, np.ndarray] = field(default_factory=dict)
    floor: int = 0
    """the least to which a cut is right. The library also says yes to others, and then computes nonsense"""
    packed: int = 0
    """at which the window's cells were last moved to the front of their cache"""
    prompt: int = 0
    """where a mark is to stay, since the next turn of a chat parts behind it"""
    fork: int = 0
    """where one is to stay since a text parted there: the end of a system prompt, say"""

    def before(self, length: int) -> int:
        """The last mark up to `length`; 0 stands for the empty text."""
        return max([at for at in self.states if at <= length], default=0)

    def reach(self, length: int) -> int:
        """The most, up to `length`, that the session can go on from."""
        return length if length >= self.floor else self.before(length)

    def pack(self, length: int) -> None:
        """The cache came from a mark or a copy at this length: no snapshots, and of a window only the window."""
        self.floor = self.packed = length

    def forget(self, length: int) -> None:
        """Those beyond `length`."""
        self.states = {at: state for at, state in self.states.items() if at <= length}

    def make_room(self, length: int, firm: int, most: int) -> None:
        """For a mark at `length`, among `most`. They thin out backwards, as going far back is rare.

        `firm`: how much of the text is committed. The last mark within that serves the next round, so it stays.
        """
        if len(self.states) < most:
            return
        places = [0, *sorted(self.states), length]
        staying = {self.prompt, self.fork, max(at for at in places if at <= firm)}

        def loss(index: int) -> tuple[bool, float]:
            before, at, after = places[index - 1 : index + 2]
            return at in staying, (length - before + NEAR) / (length - after + NEAR)

        del self.states[places[min(range(1, len(places) - 1), key=loss)]]

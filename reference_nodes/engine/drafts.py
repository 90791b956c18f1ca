"""Engine-side client: sends sampled tokens to the node subprocess and reads drafts from shared memory. Never blocks.

Each request has a slot: a row of the shared table where the subprocess publishes its best chain of draft
tokens. Slots are reused, so a serial number tells the current request from earlier ones.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from reference_nodes.engine.shared_drafts import BASE, SERIAL, DraftTable, drafts_in

log = logging.getLogger("dsdp.engine")

HISTORY = 32
"""Maximum tokens by which a sequence may be ahead of its published chain and still get drafts."""
MAX_BACKLOG = 1 << 25
"""Maximum bytes queued for the subprocess, including long prompts. Beyond this it is too slow and is terminated."""
REFUSED = 3
"""Exit status of the subprocess for an unusable configuration. It has logged the reason, and a restart would fail."""
BEGIN, SAMPLED, END = 1, 2, 3
"""Kinds of message to the subprocess: a request starts, tokens were sampled, a request ends."""
HEADER_BYTES = 16
"""Bytes before each message: kind and length of the rest, int64 each."""


@dataclass(frozen=True, slots=True)
class Request:
    """The description of one engine request that drafters receive."""

    prompt: Sequence[int]
    max_tokens: int
    stop_tokens: Sequence[int] = ()
    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0
    coupled: bool = True
    """Whether the engine samples by the coupled rule (SPEC.md, section 17). If False, it uses its own sampler and
    drafters draft greedily (clause S-22)."""
    max_drafters: int = 8
    weighs: Mapping[str, Any] = field(default_factory=dict)
    """Logit bias and penalties that the engine applies, for :func:`dsdproto.sampling.adjust.parameters_from_floats`."""
    grammar: tuple[int, str] | None = None
    """The grammar that the engine enforces: its :class:`~dsdproto.registry.GrammarKind` and its text."""


class Drafts:
    """Handle to a subprocess running a node that leads the engine's sessions.

    :param config: node configuration for :func:`reference_nodes.config.config_of`. The roles are overridden.
    :param offer: the engine's model: ``name``, ``max_context``, and either ``vocabulary_size`` and
        ``vocabulary_digest`` (hexadecimal) or ``tokenizer``, the directory of its tokenizer.json.
    :param most: maximum draft tokens per request in one engine step.
    :param slots: maximum concurrent requests with drafts; further requests get none.

    Not thread-safe: call it from the engine's thread. After construction, no method raises or blocks.
    """

    def __init__(self, config: Mapping[str, Any], offer: Mapping[str, Any], most: int, slots: int = 32) -> None:
        self.most = most
        self.alive = True
        self._free = list(range(slots))[::-1]
        self._serials = np.zeros(slots, np.int64)
        self._backlog = bytearray()
        shared = Path("/dev/shm")
        folder = tempfile.mkdtemp(prefix="dsdp-", dir=shared if shared.is_dir() else None)
        self._clean_up = weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        path = Path(folder) / "board"
        self._board = DraftTable(path, slots, create=True)
        payload = {"config": dict(config), "offer": dict(offer), "most": most, "board": str(path), "slots": slots}
        command = [sys.executable, "-m", "reference_nodes.engine.process", json.dumps(payload)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE)
        assert self.process.stdin is not None
        self._pipe = self.process.stdin.fileno()
        os.set_blocking(self._pipe, False)
        _INSTANCES.add(self)

    def begin(self, request: Request) -> int | None:
        """Register a request and return its slot, or None if it gets no drafts."""
        if not self.alive or not self._free:
            return None
        slot = self._free.pop()
        self._serials[slot] += 1
        payload = {"slot": slot, "serial": int(self._serials[slot]), **asdict(request)}
        self._post(BEGIN, json.dumps(payload, default=list).encode())
        return slot

    def step(
        self, slots: np.ndarray, said: Sequence[Sequence[int]], ends: np.ndarray, history: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray]:
        """Report the tokens sampled in a forward pass, and return the next drafts.

        :param slots: int64 [R], from :meth:`begin`.
        :param said: the new tokens of each request.
        :param ends: int64 [R], length of each sequence, prompt and ``said`` included.
        :param history: int64 [R, :data:`HISTORY`], the last tokens of each sequence, the newest last.

        Returns drafts, int64 [R, most], and the number of valid drafts in each row, int64 [R].
        """
        if self.alive and len(slots):
            self.tell(slots, said)
            if self.alive:
                return drafts_in(self.chains(slots), ends, history, self.most)
        return np.zeros((len(slots), self.most), np.int64), np.zeros(len(slots), np.int64)

    def tell(self, slots: np.ndarray, said: Sequence[Sequence[int]]) -> None:
        """Send the sampled tokens to the node. This is the first half of :meth:`step`."""
        counts = np.fromiter(map(len, said), np.int64, len(said))
        tokens = np.fromiter(chain.from_iterable(said), np.int64, int(counts.sum()))
        self._post(SAMPLED, np.concatenate(([len(slots)], slots, self._serials[slots], counts, tokens)).tobytes())

    def chains(self, slots: np.ndarray) -> np.ndarray:
        """Return the published rows for :func:`reference_nodes.engine.shared_drafts.drafts_in`. Safe to call from any
        thread.

        A negative slot has no tokens.
        """
        return self._board.chains(slots, self._serials[slots])

    @property
    def published(self) -> tuple[np.ndarray, np.ndarray]:
        """The whole board, int32 [slots, 3 + 64], and the serial number of the session that each slot is for."""
        return self._board.rows, self._serials

    def behind(self, slots: np.ndarray, ends: np.ndarray) -> np.ndarray:
        """Return the node's lag behind each sequence in tokens, int64 [R]; 0 for a session it has not started."""
        rows = self._board.rows.take(slots, 0)
        return np.where(rows[:, SERIAL] == self._serials[slots], ends - rows[:, BASE], 0)

    def end(self, slot: int) -> None:
        """End a request, for whatever reason, and free its slot."""
        self._post(END, np.array([slot, self._serials[slot]], np.int64).tobytes())
        self._free.append(slot)

    @property
    def refused(self) -> bool:
        """Whether the subprocess exited because its configuration is unusable. It has logged the reason."""
        return self.process.poll() == REFUSED

    def close(self) -> None:
        """Terminate the subprocess. Later calls are allowed and return no drafts."""
        if self.alive:
            self._give_up("")

    def _post(self, kind: int, body: bytes) -> None:
        """Write without blocking. Bytes that do not fit in the pipe are sent with the next message."""
        if not self.alive:
            return
        self._backlog += kind.to_bytes(8, "little") + len(body).to_bytes(8, "little") + body
        try:
            while self._backlog:
                del self._backlog[: os.write(self._pipe, self._backlog)]
        except BlockingIOError:
            if len(self._backlog) > MAX_BACKLOG:
                self._give_up("it cannot keep up")
        except OSError as error:
            self._give_up(f"it has exited ({error.strerror})")

    def _give_up(self, why: str) -> None:
        """Decode without drafts from now on."""
        self.alive = False
        self._backlog.clear()
        if why:
            log.warning("DSDP: stopping the node subprocess: %s. Decoding continues without drafts", why)
        assert self.process.stdin is not None
        with contextlib.suppress(OSError):
            self.process.stdin.close()
        self.process.terminate()
        self._clean_up()

    def _leave_to_parent(self) -> None:
        """Detach from the subprocess in a forked child of the engine, so that its lifetime follows the parent only."""
        self.alive = False
        self._backlog.clear()
        self._clean_up.detach()
        assert self.process.stdin is not None
        self.process.stdin.close()


_INSTANCES: weakref.WeakSet[Drafts] = weakref.WeakSet()


def _detach_all() -> None:
    for drafts in list(_INSTANCES):
        drafts._leave_to_parent()


if hasattr(os, "register_at_fork"):  # not available on Windows
    os.register_at_fork(after_in_child=_detach_all)

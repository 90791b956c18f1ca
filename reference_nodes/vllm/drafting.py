"""Manage the DSDP node behind a vLLM worker: a thread sends it sampled tokens, and the engine reads its drafts.

The engine's thread only enqueues jobs and reads shared memory. Everything slower, from starting the node subprocess to
waiting for the device, runs in a background thread.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any

import numpy as np

from dsdpmodels.disk import home
from dsdproto._durations import backoff
from reference_nodes.engine import Drafts, Request
from reference_nodes.vllm.options import Options

log = logging.getLogger("vllm.dsdp")

RESTART_DELAY_S = 10.0
"""Initial seconds before restarting a dead node. The delay doubles each time the node dies soon after starting."""
MAX_RESTART_DELAY_S = 600.0
MAX_LAG_TOKENS = 256
"""Maximum tokens that the node may lag behind a sequence before it counts as overloaded."""
SHED_INTERVAL_S = 1.0
"""Minimum seconds between two requests that lose their drafts because of overload."""
NO_SLOT = -1

StepOutput = tuple[Sequence[str], Sequence[int], Sequence[Sequence[int]]]
"""One step's output: request ids, sequence lengths including the new tokens, and the new tokens."""


class Drafting:
    """Tracks which of an engine's requests get drafts, and runs the node. No method raises or blocks.

    :param start: starts the node. Called in the background thread.
    :param most: maximum concurrent requests with drafts.
    """

    def __init__(self, start: Callable[[], Drafts], most: int, clock: Callable[[], float] = time.monotonic) -> None:
        self.followed: set[str] = set()
        """Requests for which the engine's thread has asked for drafts."""
        self.drafts: Drafts | None = None
        """The handle to the node subprocess and its shared memory; None while the node is not running."""
        self._last: Drafts | None = None
        self._max_requests = most
        self._start = start
        self._clock = clock
        self._started_at = self._restart_at = -MAX_RESTART_DELAY_S
        self._shed_at = -SHED_INTERVAL_S
        self._failures = 1
        self._slots: dict[str, int] = {}
        """Slot by request id. Only the background thread writes it."""
        self._ends: dict[str, int] = {}
        """Length of each sequence, as reported to the node so far."""
        self._changes = 0
        """Number of changes to ``_slots``."""
        self._slot_cache: tuple[int, list[str], np.ndarray] = (0, [], np.zeros(0, np.int64))
        self._jobs: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._thread = Thread(target=self._run, name="dsdp", daemon=True)
        self._jobs.put(self._ready)
        self._thread.start()

    # ------------------------------------------------------------ the engine's thread

    def begin(self, request: str, make: Callable[[], Request | None]) -> None:
        """Start drafting for a new or resumed request. If ``make`` returns None, the request gets no drafts."""
        self.end((request,))
        if len(self.followed) < self._max_requests:
            self.followed.add(request)
            self._jobs.put(partial(self._begin, request, make))

    def say(self, what: Callable[[], StepOutput]) -> None:
        """Report sampled tokens. ``what`` is called in the background thread and may wait for the device."""
        self._jobs.put(partial(self._send_tokens, what))

    def end(self, requests: Iterable[str]) -> None:
        """Stop drafting for these requests."""
        for request in requests:
            if request in self.followed:
                self.followed.discard(request)
                self._jobs.put(partial(self._end, request))

    def chains(self, requests: Sequence[str]) -> np.ndarray | None:
        """Return rows for :func:`reference_nodes.engine.shared_drafts.drafts_in`, or None if no request has drafts."""
        drafts = self.drafts
        return None if drafts is None or not self._slots else drafts.chains(self._slots_of(requests))

    def published(self, requests: Sequence[str]) -> tuple[np.ndarray, np.ndarray, np.ndarray] | None:
        """Return the first three arguments of :func:`reference_nodes.vllm.matching.match`, or None without drafts."""
        drafts = self.drafts
        return None if drafts is None or not self._slots else (*drafts.published, self._slots_of(requests))

    def _slots_of(self, requests: Sequence[str]) -> np.ndarray:
        now, (then, batch, slots) = self._changes, self._slot_cache
        if then != now or batch != requests:  # rare: the batch is usually the same as in the previous step
            slots = np.array([self._slots.get(request, NO_SLOT) for request in requests], np.int64)
            self._slot_cache = now, list(requests), slots
        return slots

    def close(self, patience: float = 2.0) -> None:
        """Stop the node. Waits up to ``patience`` seconds for the background thread."""
        self._jobs.put(None)
        self._thread.join(patience)

    # ------------------------------------------------------------ the background thread

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                job()
            except Exception:
                log.exception("DSDP: internal error in the plugin; decoding continues without drafts")
                self._stop_node()
            if self.drafts is not None and not self.drafts.alive:
                self._stop_node()
        self._stop_node()

    def _ready(self) -> bool:
        """Start the node if it is not running and the backoff has elapsed. Return whether it is running."""
        if self.drafts is None and self._clock() >= self._restart_at:
            if self._last is not None and self._last.refused:  # a bad configuration would fail again: back off fully
                self._last, self._restart_at = None, self._clock() + MAX_RESTART_DELAY_S
                return False
            self._started_at = self._clock()
            self._restart_at = self._started_at + backoff(self._failures, RESTART_DELAY_S, MAX_RESTART_DELAY_S)
            self.drafts = self._last = self._start()
        return self.drafts is not None

    def _stop_node(self) -> None:
        """Stop the node, forget its requests, and schedule the earliest restart."""
        self._slots.clear()
        self._changes += 1
        self._ends.clear()
        drafts, self.drafts = self.drafts, None
        now = self._clock()
        self._failures = 1 if now - self._started_at > MAX_RESTART_DELAY_S else self._failures + 1
        self._restart_at = now + backoff(self._failures, RESTART_DELAY_S, MAX_RESTART_DELAY_S)
        if drafts is not None:
            drafts.close()

    def _begin(self, request: str, make: Callable[[], Request | None]) -> None:
        if not self._ready():
            return
        description = make()
        assert self.drafts is not None
        slot = None if description is None else self.drafts.begin(description)
        if description is not None and slot is not None:
            self._ends[request] = len(description.prompt)
            self._slots[request] = slot
            self._changes += 1

    def _send_tokens(self, what: Callable[[], StepOutput]) -> None:
        slots, new_tokens, reported = [], [], []
        for request, end, new in zip(*what()):
            if not new or request not in self._slots:
                continue
            if self._ends[request] + len(new) != end:  # some tokens were never reported, so drafts would be wrong
                self._end(request)
                continue
            self._ends[request] = end
            reported.append(request)
            slots.append(self._slots[request])
            new_tokens.append(new)
        if slots:
            assert self.drafts is not None
            slot_array = np.array(slots, np.int64)
            self.drafts.tell(slot_array, new_tokens)
            self._shed_load(
                self.drafts.behind(slot_array, np.array([self._ends[request] for request in reported])), reported
            )

    def _shed_load(self, behind: np.ndarray, requests: Sequence[str]) -> None:
        """Shed load: drop the request that lags most, since timely drafts for some beat late drafts for all."""
        worst = int(behind.argmax())
        if behind[worst] > MAX_LAG_TOKENS and self._clock() >= self._shed_at + SHED_INTERVAL_S:
            self._shed_at = self._clock()
            log.info(
                "DSDP: drafting cannot keep up with %d requests; the one that lags most continues without drafts",
                len(self._slots),
            )
            self._end(requests[worst])

    def _end(self, request: str) -> None:
        slot = self._slots.pop(request, None)
        self._changes += 1
        if slot is not None:
            assert self.drafts is not None
            del self._ends[request]
            self.drafts.end(slot)


def drafting_for(vllm_config: Any, options: Options, drafts: int) -> Drafting:
    """Create the :class:`Drafting` for one engine. ``drafts`` is the maximum per request and step."""
    sampler = "DSDP's sampler, so output depends only on seed and prompt" if options.coupled else "vLLM's own sampler"
    log.info("DSDP: draft nodes propose up to %d tokens per step; output tokens are chosen by %s", drafts, sampler)
    return Drafting(partial(_start, vllm_config.model_config, options, drafts), options.requests)


def _start(model: Any, options: Options, drafts: int) -> Drafts:
    offer = {
        "name": f"vllm-{secrets.token_hex(6)}",  # unique, so that no other target in the cluster gets these sessions
        "tokenizer": str(_tokenizer_folder(model)),
        "max_context": model.max_model_len,
    }
    return Drafts(node_config(options), offer, drafts, options.requests)


def node_config(options: Options) -> dict[str, Any]:
    """Return the node configuration for :func:`reference_nodes.config.config_of`."""
    config: dict[str, Any] = {"name": "vllm", "peers": options.peers, "plain_loopback": options.plain_loopback}
    if not options.plain_loopback:
        config |= {"identity": options.identity, "home": options.home or str(home())}
    if options.discovers:
        config |= {"interfaces": [], "follow": []}  # the default interfaces
    return config


def _tokenizer_folder(model: Any) -> Path:
    """Return the directory that contains the model's tokenizer files."""
    folder = Path(model.tokenizer)
    if folder.is_dir():
        return folder
    from huggingface_hub import hf_hub_download

    return Path(hf_hub_download(model.tokenizer, "tokenizer.json", revision=model.tokenizer_revision)).parent

"""From trees to rows: finds what is computed already, computes the rest in one forward, answers with
hidden states.

Target and drafter are both this engine; they differ in the nodes they ask for and in the head they apply.

Where an image's rows attend to each other, its span is computed as a whole: a prefix that ends inside it is completed,
and a cache that ends inside it resumes at its start.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import cast

import numpy as np

from dsdpmodels._image_tokens import as_token, check_spans, detach_rows, rest_of_span, rows_after, whole_spans
from dsdpmodels.base import BadRequest, CacheFull, ContextFull, Counters, StateDiffers, check_tree, image_hidden_of
from dsdpmodels.parts._coordinates import Coordinates
from dsdproto._images import ImageToken
from dsdproto.registry import MAX_IMAGE_ROWS, STATE_BLOCK

from ._exportable_cache import ExportableCache
from ._layer_caches import Entry, SlotCache, join_arrays
from ._state_layout import StateLayout
from ._trail import Advice, Recurs
from ._windows import Windows
from .kv import Node, SessionCache, Slots
from .rows import ComputesRows as ComputesRows
from .rows import MovesState, SelectsRows, TakesRows

BEFORE_END = 16
"""Positions before the end of a prompt at which a recurrent state is kept. Many chat templates write the beginning of
an answer otherwise once it is over, so the next turn parts from this one a few tokens before the prompt's end."""
PROMPT_TAIL = 64
"""Final positions of a prompt whose hidden states a prefill computes, since the first verification may read them."""


@dataclass
class _Plan:
    """Rows of one forward, in an order where a parent precedes its children."""

    tokens: list[int] = field(default_factory=list)
    positions: list[int] = field(default_factory=list)
    slots: list[int] = field(default_factory=list)
    chains: list[np.ndarray] = field(default_factory=list)  # slots of the committed part of the row's path
    tails: list[list[int]] = field(default_factory=list)  # slots of its draft part
    caches: list[SessionCache] = field(default_factory=list)
    wanted_from: int = 0  # earlier positions need a hidden state only at the end of a block, for `export`

    def add(self, token: int, slot: int, chain: np.ndarray, tail: list[int], cache: SessionCache) -> None:
        self.caches.append(cache)
        self.tokens.append(token)
        self.positions.append(len(chain) + len(tail) - 1)
        self.slots.append(slot)
        self.chains.append(chain)
        self.tails.append(tail)

    def parents(self) -> Iterator[int]:
        """Yield the slot before each row, or its own at position 0."""
        for chain, tail in zip(self.chains, self.tails):
            yield [*chain[-2:].tolist(), *tail[-2:]][-2:][0]

    def passes(self, max_rows: int, bidirectional: bool) -> Iterator[slice]:
        """Divide the rows into forward passes. A bidirectional span longer than `max_rows` gets its own."""
        start = 0
        while start < len(self.tokens):
            end = min(start + max_rows, len(self.tokens))
            if bidirectional:
                boundary = whole_spans(self.tokens, end)
                end = boundary if boundary > start else end + rows_after(self.tokens[end - 1])
            yield slice(start, end)
            start = end

    def windows(self, start: int, length: int) -> Iterator[np.ndarray]:
        """Yield slots that cover the last `length` positions of the paths of all rows from `start` on."""
        seen = set()
        for cache, chain, tail in zip(self.caches[start:], self.chains[start:], self.tails[start:]):
            if (cache, bool(tail)) not in seen:  # A chain's later rows read only its first row's window, and new rows.
                seen.add((cache, bool(tail)))
                yield chain[-length:]
            if tail:
                yield np.array(tail[-length:])

    def advice(self, part: slice) -> Advice:
        rows = list(zip(self.caches[part], self.positions[part]))
        committed = [len(cache.tokens) for cache, _ in rows]
        return Advice(np.array(committed), np.array([position in cache.partings for cache, position in rows]))


@dataclass(frozen=True)
class Tree:
    """What `Engine.hidden_states` needs of a request; `wanted` are the nodes asked for, ascending."""

    key: Hashable
    prefix: Sequence[int]
    tokens: Sequence[int]
    parents: Sequence[int]
    wanted: Sequence[int]


class Engine:
    """Session caches over one model. Synchronous; one call at a time. Where the model waits for rows from elsewhere,
    others may begin and end meanwhile: for other sessions, and those in such a call are not released or renamed.
    """

    def __init__(self, model: ComputesRows, vocab_size: int, max_rows: int, every_row: bool = False) -> None:
        """`every_row`: the hidden states of a prompt are wanted too, even where that takes longer."""
        self._takes = model if isinstance(model, TakesRows) and not every_row else None
        self.model, self.vocab_size, self.max_rows = model, vocab_size, max_rows
        self.counters = Counters()
        self._slots = Slots(model.slots)
        self._trail = model.trail if isinstance(model, Recurs) else None
        self._exportable = self._trail if isinstance(self._trail, ExportableCache) else None
        self._windows: Windows | None = getattr(model, "windows", None)
        self._states = self._trail or self._windows
        self.image_hidden = image_hidden_of(model)
        self._coordinates: Coordinates | None = getattr(model, "coordinates", None)
        self._bidirectional = self._coordinates is not None and self._coordinates.bidirectional
        self._max_span = self._windows.max_span if self._windows and self._bidirectional else MAX_IMAGE_ROWS
        # With a recurrent state, computing a skipped row later could mean replaying the whole prompt.
        self._selects = model if isinstance(model, SelectsRows) and not every_row and self._trail is None else None
        self._hidden = np.empty((model.slots, 0), np.float32)  # in the form of the first rows that come
        self._blank = np.zeros(model.slots, bool)  # slots without a hidden state: computed elsewhere, or skipped
        self.unread = np.zeros(model.slots, bool)
        """slots that were computed since a draft head last read them"""
        self._sessions: dict[Hashable, SessionCache] = {}  # least recently used first
        self._computing: dict[Hashable, Collection[Node]] = {}  # sessions in a forward, and which drafts that needs

    @property
    def capacity(self) -> int:
        """Positions that all sessions together may have computed."""
        return self.model.slots

    @property
    def max_sessions(self) -> int | None:
        """Sessions whose recurrent states or windows it holds at one time; None: the model has neither."""
        return None if self._states is None else self._states.sessions

    @property
    def free_slots(self) -> int:
        """Cache slots that no session holds."""
        return len(self._slots)

    @property
    def cache_usage(self) -> float:
        """Share of the cache slots that sessions hold, 0 to 1."""
        return 1 - len(self._slots) / self.model.slots

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        """How many leading positions of `prefix` are computed, as far as their recurrent state is at hand."""
        cache = self._sessions.get(key)
        if cache is None:
            return 0
        if self._states is None and not self._bidirectional:
            return cache.match(prefix)
        whole = self._completed(prefix)
        return min(len(prefix), self._resumable(whole, cache.path(whole)))

    def _completed(self, prefix: Sequence[int]) -> Sequence[int]:
        """Return `prefix` with the later positions that its last one attends to."""
        rest = rest_of_span(prefix[-1]) if self._bidirectional and len(prefix) else ()
        return [*prefix, *rest] if rest else prefix

    def _resumable(self, tokens: Sequence[int], path: np.ndarray) -> int:
        """Return the most leading positions of a computed path from which a forward pass can continue."""
        while True:
            length = len(path) if self._states is None else self._states.reach(path)
            if not self._bidirectional or (boundary := whole_spans(tokens, length)) == length:
                return length
            path = path[:boundary]

    def _check(self, prefix: Sequence[int], tokens: Sequence[int], parents: Sequence[int], known: int) -> None:
        """Like `check_tree`, but allow images in the prefix if the model reads them."""
        if self.image_hidden is not None and ImageToken in map(type, prefix[max(0, known - 1) :]):
            previous = prefix[known - 1] if known else 0
            check_spans([*prefix[known:], *tokens[:1]], previous, self.image_hidden, self._max_span)
            prefix = [*prefix[:known], *[0 if isinstance(token, ImageToken) else token for token in prefix[known:]]]
        check_tree(prefix, tokens, parents, self.vocab_size, known)

    def path(self, key: Hashable, prefix: Sequence[int]) -> np.ndarray:
        """int32: the slots of the leading positions of `prefix` that are computed."""
        cache = self._sessions.get(key)
        return np.empty(0, np.int32) if cache is None else cache.path(prefix)

    def hidden_in(self, slots: np.ndarray) -> np.ndarray:
        """float32 [len(slots), hidden], a copy, of slots whose hidden states were wanted."""
        return self._hidden[slots]

    def has_hidden(self, slots: np.ndarray) -> np.ndarray:
        """bool [len(slots)]: which slots have a hidden state. Most imported ones do not."""
        return ~self._blank[slots]

    def release(self, key: Hashable) -> None:
        """Forget a session."""
        cache = self._sessions.pop(key, None)
        if cache is not None:
            cache.clear()

    def keep_checkpoints(self, key: Hashable, positions: Sequence[int]) -> None:
        """See `HasCheckpoints`."""
        if self._states is not None:
            self._touch(key).checkpoints = tuple(positions)

    def rename(self, key: Hashable, new: Hashable, length: int | None = None) -> None:
        """What is computed of one session, up to `length` positions, belongs to another from now on."""
        if length is not None and key in self._sessions:
            self._sessions[key].truncate(length)
        if key == new:
            return
        cache = self._sessions.pop(key, None)
        self.release(new)
        if cache is not None:
            self._sessions[new], cache.inherited, cache.partings = cache, cache.partings, ()

    def share(self, key: Hashable, source: Hashable, length: int) -> None:
        """Begin session `key` with what is computed of `source`, at most `length` positions, in the same slots."""
        self.release(key)
        cache = self._sessions.get(source)
        if cache is not None:
            self._sessions[key] = cache.fork(length)

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        """Compute at most `budget` more positions of `prefix`; returns how many are computed."""
        self._check(prefix, (), (), self.cached(key, prefix))
        if budget < 0:
            raise BadRequest(f"negative budget {budget}")
        length = len(prefix)
        prefix = self._completed(prefix)
        self._check_length(len(prefix))
        cache = self._touch(key)
        self._follow(cache, prefix)
        have = self._reached(cache)
        count = min(budget, len(prefix) - have)
        if count:
            if self._bidirectional:
                count += rows_after(prefix[have + count - 1])
            cache.keep_only(())
            self._reserve(count, {key})
            plan = _Plan(wanted_from=0 if self._selects is None else len(prefix) - PROMPT_TAIL)
            self._extend(cache, prefix[have : have + count], plan)
            cache.borrowed |= self._takes is not None or have < plan.wanted_from
            self._run(plan, {key: ()}, wanted=False)
        return min(length, have + count)

    def hidden_states(self, trees: Sequence[Tree]) -> list[np.ndarray]:
        """One forward for all: result i is float32 [len(wanted), hidden], a copy."""
        keys = {tree.key for tree in trees}
        if len(keys) != len(trees):
            raise BadRequest("two requests of one call have the same session key")
        if self._windows is not None and len(trees) > (most := self._windows.sessions):
            return self.hidden_states(trees[:most]) + self.hidden_states(trees[most:])
        work = [(tree, self._closure(tree)) for tree in trees]
        caches = []
        missing = 0
        for tree, needed in work:
            cache = self._touch(tree.key)
            whole = self._completed(tree.prefix)
            if self._follow(cache, whole) < len(whole):
                cache.keep_only(())
            elif cache.borrowed:
                self._answerable(cache, len(tree.prefix) - 1)
            self._reached(cache)
            caches.append(cache)
            missing += len(whole) - len(cache.tokens) + len(needed) - 1
        self._reserve(missing, keys, work, caches)
        plan = _Plan()
        drafts: dict[Hashable, Collection[Node]] = {}
        picked = []
        for (tree, needed), cache in zip(work, caches):
            self._extend(cache, self._completed(tree.prefix)[len(cache.tokens) :], plan)
            nodes = self._grow(cache, tree, needed, plan)
            drafts[tree.key] = nodes.values()
            root = int(cache.chain[len(tree.prefix) - 1])
            picked.append([nodes[node].slot if node else root for node in tree.wanted])
        self._run(plan, drafts)
        return [self._hidden.take(slots, 0) for slots in picked]

    @staticmethod
    def _follow(cache: SessionCache, prefix: Sequence[int]) -> int:
        """`SessionCache.follow`. A session's first request tells where it parts from what it was given, and where its
        prompt ends.
        """
        have = cache.follow(prefix)
        if not cache.partings:
            # A second saved state right behind the previous turn's would only evict that of another chat.
            fork = next((at for at in cache.inherited[1:] if 0 <= have - at <= BEFORE_END), have)
            cache.partings = (fork, len(prefix) - BEFORE_END)
        return have

    def _reached(self, cache: SessionCache) -> int:
        """Give back the end of a chain as far as no recurrent state leads there; returns the length that is left."""
        if (length := self._resumable(cache.tokens, cache.chain)) < len(cache.tokens):
            cache.cut(length)
        if self._windows is not None:
            cache.drop(self._windows.evicted)
        return len(cache.tokens)

    def _answerable(self, cache: SessionCache, position: int) -> None:
        """Forget what has no hidden state where somebody is about to ask for it: it is computed again."""
        cache.drop(self._blank)
        if self._blank[cache.chain[position]]:
            cache.cut(position)

    def export(self, key: Hashable, prefix: Sequence[int]) -> tuple[np.ndarray, np.ndarray]:
        """Slots of the last 64 positions of `prefix`, int32 [64], and the last hidden state, float32 [hidden].

        Raises BadRequest where they are not computed.
        """
        slots = self._exported_path(key, prefix)[-STATE_BLOCK:]
        return slots, self._hidden[slots[-1]]

    def _exported_path(self, key: Hashable, prefix: Sequence[int]) -> np.ndarray:
        path = self.path(key, prefix)
        if len(path) < max(len(prefix), STATE_BLOCK) or self._blank[path[-1]]:
            raise BadRequest(
                f"cannot export the KV cache: positions up to {len(prefix)} are not computed for this session"
            )
        return path

    @property
    def _layout(self) -> StateLayout:
        return cast(MovesState, self.model).state_layout

    def _check_boundary(self, prefix: Sequence[int], length: int) -> None:
        if length % STATE_BLOCK:
            raise BadRequest(f"a checkpoint must be at a multiple of {STATE_BLOCK} positions, not at {length}")
        if self._bidirectional and whole_spans(prefix, length) != length:
            raise BadRequest(f"there is no checkpoint at position {length}, which is inside an image")

    def export_checkpoint(self, key: Hashable, prefix: Sequence[int]) -> bytes:
        """See `HasCheckpoints`."""
        self._check_boundary(prefix, len(prefix))
        path = self._exported_path(key, prefix)
        layout = self._layout
        states: Entry | None = {} if self._exportable is None else self._exportable.states_before_last(path)
        if states is None or (self._windows is not None and self._windows.evicted[layout.window_of(path[:-1])].any()):
            raise BadRequest(f"cannot export the checkpoint at position {len(prefix)}: it is not cached")
        return join_arrays(array for cache in layout.caches for array in layout.save(cache, path[:-1], states))

    def adopt(
        self,
        key: Hashable,
        prefix: Sequence[int],
        start: int,
        states: Sequence[Iterable[np.ndarray]],
        hidden: np.ndarray,
        checkpoint: bytes = b"",
    ) -> int:
        """Put positions that were computed elsewhere behind what is computed of `prefix`; returns how many are.

        :param states: a block each, from position `start` on: [2, heads, 64, dim] for each full-attention layer.
        :param hidden: float32 [blocks, hidden]: of the last position of each.
        :param checkpoint: that of the last block, if the model has checkpoints.

        Raises StateDiffers where the last position has another state or hidden state when it is computed here.
        """
        end = start + STATE_BLOCK * len(states)
        self._check(prefix, (), (), 0)
        self._check_length(len(self._completed(prefix)))
        have = self.cached(key, prefix) if checkpoint else len(self.path(key, prefix))
        if not 0 <= start <= have or end > len(prefix):
            raise BadRequest(
                f"cannot import KV cache positions {start} to {end}: the prefix has {len(prefix)} tokens, {have} cached"
            )
        if end <= have:
            return have
        if checkpoint:
            self._check_boundary(prefix, end)
        cache = self._touch(key)
        cache.follow(prefix)
        cache.cut(have)  # Only new slots are written, so wrong state cannot reach a session that shares the others.
        self._reserve(len(self._completed(prefix[:end])) - have, {key})
        slots = self._allocate(cache, prefix[have:end])
        cache.borrowed = True
        try:
            for first, state, last_hidden in zip(range(start, end, STATE_BLOCK), states, hidden):
                if len(new := cache.chain[max(first, have) : first + STATE_BLOCK]):
                    for layer, array in zip(self._layout.full, state):
                        layer.write(new, array[..., -len(new) :, :])
                    self._store(new[-1:], last_hidden[None])
            if checkpoint and len(slots) > 1:
                self._load_checkpoint(cache, slots[:-1], checkpoint)
            self._check_seam(cache, end - 1, self._layout.full)
        except BaseException:
            self._forget(slots)
            cache.cut(have)
            raise
        cache.partings = (end, len(prefix) - BEFORE_END)
        return end

    def _load_checkpoint(self, cache: SessionCache, slots: np.ndarray, checkpoint: bytes) -> None:
        """Restore the state before the chain's last position. `slots` are the imported ones up to there."""
        path = cache.chain[:-1]
        self._assign_windows(self._layout.window_of(slots), [self._layout.window_of(path)])
        states = self._layout.load(checkpoint, slots)
        if self._trail is not None:
            self._trail.assign(slots.tolist(), detach_rows(np.array(cache.tokens[-1 - len(slots) : -1])))
            self._trail.restore(path, states)

    def begin_prompt(self, key: Hashable, tokens: Sequence[int], start: int) -> Entry:
        """Prepare a session that has `start` positions of a prompt for `open_rows`.

        Returns the recurrent states after them, if any. Raises BadRequest.
        """
        path = self.pending_path(key, start, 0)
        self._follow(self._sessions[key], tokens)
        states = self._exportable.states_after(path) if self._exportable and start else {}
        if states is None:
            raise BadRequest(f"the recurrent state at position {start} is no longer cached")
        return states

    def pending_path(self, key: Hashable, start: int, count: int) -> np.ndarray:
        """Return the slots of a session's `start` complete positions and of `count` open ones. Raises BadRequest."""
        cache = self._touch(key)
        complete = len(cache.tokens) - cache.pending
        if start != complete or count > cache.pending:
            raise BadRequest(
                f"cannot continue with {count} rows at position {start}: "
                f"{complete} positions are complete, and {cache.pending} are begun"
            )
        self._open_window(cache)
        return cache.chain[: start + count]

    def _open_window(self, cache: SessionCache) -> np.ndarray:
        """Return the slots of the open rows and of the window before them. Raises BadRequest if any was evicted."""
        if self._windows is None:
            return cache.chain[:0]
        slots = cache.chain[-self._windows.window - cache.pending :]
        if self._windows.evicted[slots].any():
            raise BadRequest("other sessions have evicted the sliding window of this prefill")
        return slots

    def advise(self, key: Hashable, positions: range, committed: int) -> None:
        """Choose the recurrent checkpoints of a pass that the caller runs. The latest is at length `committed`."""
        assert self._trail is not None
        cache = self._sessions[key]
        cache.pending -= len(positions)  # The latest block boundary may be among these rows.
        self._pin_checkpoints([cache])
        cache.pending += len(positions)
        self._trail.advice = Advice(np.full(len(positions), committed), np.isin(positions, cache.partings))

    def check_received(self, key: Hashable, length: int) -> None:
        """Recompute the last of a session's `length` complete positions. Raises BadRequest, StateDiffers."""
        self.pending_path(key, length, 0)
        self._check_seam(self._sessions[key], length - 1, self._layout.slotted)

    def open_rows(self, key: Hashable, prefix: Sequence[int], start: int) -> tuple[np.ndarray, np.ndarray]:
        """Give a session that has `start` positions slots for the rest of `prefix`, which the caller computes. Nobody
        else may use the session until `close_rows` has all of them.

        Returns the slots, int32 [rows], and their paths. Raises BadRequest where it has another number of positions.
        """
        check_tree(prefix, (), (), self.vocab_size, start)
        self._check_length(len(prefix))
        cache = self._touch(key)
        if len(cache.tokens) != start:
            raise BadRequest(
                f"new rows must start where the KV cache ends, at position {len(cache.tokens)}, not at {start}"
            )
        self._reserve(len(prefix) - start, {key})
        window = self._open_window(cache)
        slots = self._allocate(cache, prefix[start:])
        cache.pending += len(slots)
        self._assign_windows(slots, [window])
        return slots, np.tile(cache.chain, (len(slots), 1))

    def close_rows(self, key: Hashable, start: int, hidden: np.ndarray) -> np.ndarray:
        """Note the hidden states of such rows, float32 [rows, hidden]. Returns their slots. Raises BadRequest."""
        slots = self.pending_path(key, start, len(hidden))[start:]
        self._sessions[key].pending -= len(slots)
        self._store(slots, hidden)
        return slots

    def vouch(self, key: Hashable, length: int, seam: int | None = None, tail: Sequence[int] = ()) -> None:
        """Cut such a session to `length` positions, and append `tail`. The same forward pass computes the position
        before `seam` again (None: `length`; 0: none). Raises BadRequest, StateDiffers.
        """
        cache = self._touch(key)
        if (complete := len(cache.tokens) - cache.pending) < length:
            raise BadRequest(
                f"the session's KV cache is too short: {length} positions are expected, but {complete} are cached"
            )
        cache.cut(length)
        self._open_window(cache)
        seam = length if seam is None else seam
        if not seam:
            self.prefill(key, [*cache.tokens, *tail], len(tail))
            return
        check_tree([*cache.tokens, *tail], (), (), self.vocab_size, length)
        self._check_length(length + len(tail))
        self._reserve(len(tail), {key})
        self._check_seam(cache, seam - 1, self._layout.slotted, tail)

    def _check_seam(
        self, cache: SessionCache, position: int, layers: Sequence[SlotCache], tail: Sequence[int] = ()
    ) -> None:
        """Compute an imported position again, in its slot, and append `tail`.

        Raises StateDiffers if any bit of its hidden state or of its state in `layers` changes (clause ST-10).
        """
        token, *rest_of_image = self._completed([cache.tokens[position]])
        path = cache.chain[: position + 1]

        def state() -> bytes:
            return join_arrays([*(layer.read(path[-1:]) for layer in layers), self._hidden[path[-1]]])

        imported = state()
        spares = [self._slots.take() for _ in rest_of_image]
        try:
            plan = _Plan()
            plan.add(token, int(path[-1]), path, [], cache)
            for row, token in enumerate(rest_of_image):
                plan.add(token, spares[row], path, spares[: row + 1], cache)
            self._extend(cache, tail, plan)
            self._compute(plan, wanted=True)
            if state() != imported:
                raise StateDiffers(
                    f"the imported KV cache of position {position} differs from the one computed here, "
                    "so it is rejected"
                )
        finally:
            for spare in spares:
                self._slots.give(spare)

    def _closure(self, tree: Tree) -> list[int]:
        """Check the tree; the wanted nodes and all their ancestors, ascending (node 0 first)."""
        known = self.cached(tree.key, tree.prefix)
        self._check(tree.prefix, tree.tokens, tree.parents, known)
        needed, depth = {0}, {0: 0}
        for node in tree.wanted:
            if not 0 <= node <= len(tree.tokens):
                raise BadRequest(f"node {node} is not in the tree: it has nodes 0..{len(tree.tokens)}")
            while node not in needed:
                needed.add(node)
                node = tree.parents[node - 1]
        order = sorted(needed)
        for node in order[1:]:
            depth[node] = depth[tree.parents[node - 1]] + 1
        self._check_length(len(self._completed(tree.prefix)) + max(depth.values()))
        return order

    def _check_length(self, length: int) -> None:
        if length > self.model.max_context:
            raise ContextFull(f"a path of {length} positions exceeds max_context {self.model.max_context}")

    def _touch(self, key: Hashable) -> SessionCache:
        cache = self._sessions.pop(key, None) or SessionCache(self._slots)
        self._sessions[key] = cache
        return cache

    def _reserve(
        self,
        count: int,
        keys: Collection[Hashable],
        work: Sequence[tuple[Tree, list[int]]] = (),
        caches: Sequence[SessionCache] = (),
    ) -> None:
        """Make room for `count` slots: first drop drafts that nobody asks for now, then the stalest sessions.
        A caller that keeps within `capacity` never sees the second.
        """
        if count > len(self._slots):
            for (tree, needed), cache in zip(work, caches):
                found = self._find(cache, tree, needed) if len(cache.tokens) == len(tree.prefix) else {}
                cache.keep_only([node for node in found.values() if node is not cache.root])
        if count > len(self._slots):
            for key, cache in self._sessions.items():
                if key not in keys:
                    cache.keep_only(self._computing.get(key, ()))
        for key in list(self._sessions):
            if count <= len(self._slots):
                return
            if key not in keys and key not in self._computing:
                self.release(key)
                self.counters.evictions += 1
        if count > len(self._slots):
            raise CacheFull(
                f"this call needs {count} cache slots, {len(self._slots)} of {self.model.slots} are free; "
                "split the batch, or start the node with more slots"
            )

    def _allocate(self, cache: SessionCache, tokens: Sequence[int]) -> np.ndarray:
        """Append positions that the caller fills, and return their slots, int32 [rows]."""
        plan = _Plan()
        self._extend(cache, tokens, plan)
        self._assign_coordinates(plan)
        slots = np.array(plan.slots, np.int32)
        self._forget(slots)
        self._blank[slots] = True
        return slots

    def _forget(self, slots: np.ndarray) -> None:
        """Drop the windows and recurrent states that these slots have from an earlier use."""
        if self._windows is not None:
            self._windows.forget(slots)
        if self._exportable is not None:
            self._exportable.forget(slots.tolist())

    def _assign_windows(self, slots: np.ndarray, needed: Iterable[np.ndarray]) -> None:
        if self._windows is not None:
            self._windows.assign(slots, needed, [*reversed(self._sessions.values())])

    def _pin_checkpoints(self, caches: Iterable[SessionCache]) -> None:
        """Keep the checkpoints of these sessions exportable, and the latest block boundary of all recent ones."""
        if self._exportable is not None:
            recent = [*self._sessions.values()][-self._exportable.sessions :]
            branches = [path for cache in dict.fromkeys(caches) for path in cache.checkpoint_paths()]
            blocks = [(len(cache.tokens) - cache.pending) // STATE_BLOCK for cache in recent]
            boundaries = [cache.chain[: count * STATE_BLOCK] for cache, count in zip(recent, blocks)]
            self._exportable.pin(branches, boundaries)

    def _assign_coordinates(self, plan: _Plan) -> None:
        if self._coordinates is not None:
            self._coordinates.assign(plan.tokens, plan.slots, plan.parents())

    def _extend(self, cache: SessionCache, tokens: Sequence[int], plan: _Plan) -> None:
        start = len(cache.tokens)
        cache.extended_from = start
        slots = [cache.extend(as_token(token)) for token in tokens]
        chain = cache.chain
        for i, (token, slot) in enumerate(zip(tokens, slots)):
            plan.add(as_token(token), slot, chain[: start + i + 1], [], cache)

    @staticmethod
    def _find(cache: SessionCache, tree: Tree, needed: Sequence[int]) -> dict[int, Node]:
        """Those of the needed nodes that are computed."""
        found = {0: cache.root}
        for node in needed[1:]:
            parent = found.get(tree.parents[node - 1])
            child = None if parent is None else parent.children.get(tree.tokens[node - 1])
            if child is not None:
                found[node] = child
        return found

    def _grow(self, cache: SessionCache, tree: Tree, needed: Sequence[int], plan: _Plan) -> dict[int, Node]:
        nodes, chain = {0: cache.root}, cache.chain
        tails: dict[int, list[int]] = {0: []}
        for node in needed[1:]:
            above, token = tree.parents[node - 1], int(tree.tokens[node - 1])
            child = nodes[above].children.get(token)
            fresh = child is None
            if child is None:
                child = cache.add(nodes[above], token)
            nodes[node], tails[node] = child, [*tails[above], child.slot]
            if fresh:
                plan.add(token, child.slot, chain, tails[node], cache)
        return nodes

    def _run(self, plan: _Plan, keys: Mapping[Hashable, Collection[Node]], wanted: bool = True) -> None:
        self._computing |= keys
        try:
            self._compute(plan, wanted)
        except BaseException:
            # The caches list rows that were never computed: forget them rather than answer from them.
            for key in keys:
                self.release(key)
            raise
        finally:
            for key in keys:
                del self._computing[key]

    def _store(self, slots: np.ndarray, hidden: np.ndarray) -> None:
        if not self._hidden.size:
            self._hidden = np.empty((self.model.slots, hidden.shape[1]), hidden.dtype)
        self._hidden[slots] = hidden
        self._blank[slots] = False
        self.unread[slots] = True

    def _compute(self, plan: _Plan, wanted: bool) -> None:
        """`wanted`: somebody is about to ask for the hidden states."""
        if self._states is not None:
            self._forget(np.array(plan.slots, np.int32))
            self._pin_checkpoints(plan.caches)
        self._assign_coordinates(plan)
        for part in plan.passes(self.max_rows, self._bidirectional):
            positions = np.array(plan.positions[part], np.int32)
            paths = np.zeros((len(positions), max(plan.positions[part]) + 1), np.int32)
            for row, (chain, tail) in enumerate(zip(plan.chains[part], plan.tails[part])):
                paths[row, : len(chain)] = chain
                if tail:
                    paths[row, len(chain) : len(chain) + len(tail)] = tail
            slots = np.array(plan.slots[part], np.int32)
            tokens = np.array(plan.tokens[part])
            if self._trail is not None:
                self._trail.advice = plan.advice(part)
            if self._windows is not None:
                self._assign_windows(slots, plan.windows(part.start, self._windows.window))
            if not wanted and self._takes is not None:
                self._takes.take(tokens, positions, slots, paths)
                self._blank[slots] = True
            elif self._selects is not None and positions[0] < plan.wanted_from:
                selected = (positions >= plan.wanted_from) | ((positions + 1) % STATE_BLOCK == 0)
                self._blank[slots] = True
                self._store(slots[selected], self._selects.forward_selected(tokens, positions, slots, paths, selected))
            else:
                self._store(slots, self.model.forward(tokens, positions, slots, paths))
            self.counters.forwards += 1
            self.counters.rows += len(positions)

"""Estimate the memory of sessions (KV cache, sliding windows, recurrent state), and divide free memory among them.

A recurrent state cannot be truncated, and a short window only as far as its cells still exist, so sessions keep copies
to roll back to. llama.cpp snapshots the recurrent state after each row of the last forward pass, and we checkpoint
both the state and the window. Such sessions compute one branch of a draft tree at a time.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import astuple, dataclass
from typing import Any

from dsdpmodels import memory
from dsdpmodels.compute import CONTEXT

WINDOW_SLACK_CELLS = 256
"""KV cache cells (positions) of a sliding-window layer beyond the window."""
CELLS_PER_POSITION = 2
"""Cache cells to budget per position, because session caches grow by doubling."""
MIN_SAVED_STATES, MAX_SAVED_STATES = (3, 4), (7, 8)
"""(snapshots, checkpoints) per session: when memory is scarce, and when it is plentiful."""
PREFERRED_SESSIONS = 4
"""Sessions that must fit before each gets more snapshots and checkpoints."""
FULL_ATTENTION_PERIODS = {
    "gemma2": 2,
    "gemma3": 6,
    "gemma3n": 5,
    "gpt-oss": 2,
    "cohere2": 4,
    "afmoe": 4,
    "laguna": 4,
    "lfm2": 0,
}
"""Every n-th layer has full attention (0: none), unless the file says otherwise. Other families default to 1."""
SEPARATE_CACHE_FAMILIES = ("minimax-m3",)
"""llama.cpp computes their sparse attention only with flash attention and a separate cache for each sequence.
Otherwise it falls back to dense attention, which is a different model."""
F16_BYTES, F32_BYTES = 2, 4
"""Bytes per element of a key or value, and of the recurrent state."""


@dataclass(frozen=True, slots=True)
class Footprint:
    """The size of a model's cache and state for one sequence."""

    whole: int
    """Bytes per position in full-attention layers."""
    sliding: int = 0
    """Bytes per position in sliding-window layers."""
    window: int = 0
    """Sliding window size in positions."""
    state: int = 0
    """Bytes of state in all recurrent layers."""

    def chains(self, context: int) -> bool:
        """Return whether sessions of up to `context` positions roll back by checkpoints, and so compute only chains.

        For a sliding window this is optional, and is chosen if it saves half of those layers' cache.
        """
        return self.state > 0 or context * self.sliding > 2 * self.session(*MIN_SAVED_STATES)

    def session(self, snapshots: int, checkpoints: int) -> int:
        """Return the maximum bytes that such a session needs independently of its length."""
        checkpoint = self.state + self.window * self.sliding
        return (1 + checkpoints) * checkpoint + snapshots * self.state + WINDOW_SLACK_CELLS * self.sliding


@dataclass(frozen=True, slots=True)
class Plan:
    """The memory budget for all sessions of a model."""

    cells: int
    """KV cache size in positions."""
    context: int
    """Maximum sequence length in positions."""
    sessions: int | None = None
    """Maximum concurrent sessions if they use checkpoints. None: they do not, and only `cells` limits them."""
    snapshots: int = 0
    marks: int = 0
    """Maximum checkpoints per session."""


def plan(footprint: Footprint, context: int, cells: int | None, free: int, snapshots: bool) -> Plan:
    """Allocate `free` bytes: first to one session with the full context, then to further sessions.

    `cells`: the cache size that the user requested. With None, use as many as fit and lower the context to match.
    `snapshots`: whether sessions can use snapshots.
    """
    uses_checkpoints = footprint.chains(min(context, cells or context))
    position = max(1, footprint.whole + (0 if uses_checkpoints else footprint.sliding))
    sessions, copies = None, (0, 0)
    if uses_checkpoints:
        min_states, max_states = (
            (count * snapshots, checkpoints) for count, checkpoints in (MIN_SAVED_STATES, MAX_SAVED_STATES)
        )
        free = max(0, free - footprint.session(*min_states))  # one session is the minimum for serving anything
        share = int(free * memory.CACHE_SHARE)
        spare = max(
            0, min(share // 2, share - position * (cells or CELLS_PER_POSITION * (context + memory.DRAFT_POSITIONS)))
        )
        copies = (
            max_states
            if footprint.state and spare >= PREFERRED_SESSIONS * footprint.session(*max_states)
            else min_states
        )
        each, first = footprint.session(*copies), footprint.session(*min_states)
        sessions = min((first + spare) // each, 2 * memory.MAX_CONTEXTS)  # half may be finished but still cached
        free -= int((sessions * each - first) / memory.CACHE_SHARE)
    if cells is None:
        cells = max(
            memory.cache_tokens(position, CELLS_PER_POSITION * context, free),
            CELLS_PER_POSITION * 2 * memory.DRAFT_POSITIONS,
        )
        context = min(context, cells // CELLS_PER_POSITION - memory.DRAFT_POSITIONS)
    return Plan(cells, context, sessions, *copies)


def state_bytes(metadata: Mapping[str, Any]) -> tuple[int, int]:
    """Estimate (bytes per position, bytes per session) from a model's GGUF keys. Missing keys count as 0.

    The session bytes cover the recurrent state or sliding window, with the minimum of snapshots and checkpoints.
    This estimate is for models that are not loaded yet; a loaded model is measured instead.
    """
    try:
        footprint = estimate(metadata)
        context = min(CONTEXT, int(metadata.get(f"{metadata.get('general.architecture')}.context_length", 0)))
    except (TypeError, ValueError, OverflowError):
        return 0, 0  # a key has the wrong type; loading the file reports which
    if footprint.chains(context):
        return footprint.whole, footprint.session(*MIN_SAVED_STATES)
    return footprint.whole + footprint.sliding, 0


def estimate(metadata: Mapping[str, Any]) -> Footprint:
    """Estimate the footprint from the keys of a GGUF header."""
    whole, sliding, window, state = zip(*map(astuple, [Footprint(0), *estimate_layers(metadata)]))
    return Footprint(sum(whole), sum(sliding), max(window), sum(state))


def estimate_layers(metadata: Mapping[str, Any]) -> list[Footprint]:
    """Like :func:`estimate`, for each layer. The last layers are missing if they have no cache of their own."""
    family = metadata.get("general.architecture", "")

    def get(name: str, layer: int = 0, default: int = 0) -> int:
        value = metadata.get(f"{family}.{name}", default)
        return max(0, int((value[layer] if layer < len(value) else 0) if isinstance(value, list) else value))

    layers = min(get("block_count") - get("nextn_predict_layers") - get("attention.shared_kv_layers"), 4096)
    width, window = get("embedding_length"), get("attention.sliding_window")
    pattern = metadata.get(f"{family}.attention.sliding_window_pattern", FULL_ATTENTION_PERIODS.get(family, 1))
    inner, size, head = get("ssm.inner_size"), get("ssm.state_size"), get("kda.head_dim")
    if head:  # Kimi's delta attention
        inner, size, channels = head * get("attention.head_count"), head, 3 * head * get("attention.head_count")
    else:
        channels = inner + 2 * get("ssm.group_count") * size
    state_size = inner * size + max(0, get("ssm.conv_kernel") - 1) * channels
    state_size += width * max(0, get("shortconv.l_cache") - 1)
    state_size += width * (get("wkv.head_size") + get("token_shift_count", default=2)) if get("wkv.head_size") else 0
    ple_state = width * get("hyper_connection.count") * get("ple.ngram_size") * max(0, get("ple.conv_kernel") - 1)
    found = []
    for layer in range(layers):
        whole, sliding, state = 0, 0, 0 if layer else ple_state
        heads = get("attention.head_count", layer)
        kv_heads = get("attention.head_count_kv", layer, heads)
        interval = (
            get("full_attention_interval", default=4 if str(family).startswith("qwen") and state_size else 1) or 1
        )
        if get("attention.recurrent_layers", layer, (layer + 1) % interval) or get("wkv.head_size"):
            kv_heads = 0
        # Nemotron has feed-forward-only layers. Falcon-H1 has both attention and a recurrent state in every layer.
        mlp_only = str(family).startswith("nemotron_h") and get("feed_forward_length", layer)
        state += state_size if (not kv_heads and not mlp_only) or family == "falcon-h1" else 0
        marked = get("attention.sliding_window_pattern", layer)
        slides = window and (marked if isinstance(pattern, list) else not pattern or (layer + 1) % pattern)
        key, value = (get(f"attention.{name}_length", default=width // max(1, heads)) for name in ("key", "value"))
        if family == "deepseek4":  # It keeps the keys and scores of a block until they are compressed.
            ratio = get("attention.compress_ratios", layer)
            state += 2 * ratio * (4 * (key + get("attention.indexer.key_length")) if ratio == 4 else key)
        if slides:
            key, value = get("attention.key_length_swa", default=key), get("attention.value_length_swa", default=value)
            sliding += kv_heads * (key + value)
        elif kv_heads:  # latent attention stores only keys
            whole += kv_heads * (key + (0 if get("attention.key_length_mla") else value))
            whole += 2 * get("attention.indexer.key_length")
        found.append(Footprint(F16_BYTES * whole, F16_BYTES * sliding, window if sliding else 0, F32_BYTES * state))
    return found

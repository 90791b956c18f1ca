"""The memory that sessions take: KV cache, sliding windows and recurrent state, and how free memory is shared out."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from dsdpmodels import memory
from dsdpmodels.compute import CONTEXT

SLACK = 256
"""Cells of a sliding window's cache beyond the window."""
SPARE = 2
"""Cells for a position: sessions' caches grow by doubling."""
LEAST, MOST = (3, 4), (7, 8)
"""Snapshots and marks of a session: where memory is short, and where it is not."""
SEVERAL = 4
"""Sessions that come before more snapshots and marks."""
PERIODS = {"gemma2": 2, "gemma3": 6, "gemma3n": 5, "gpt-oss": 2, "cohere2": 4, "afmoe": 4, "laguna": 4, "lfm2": 0}
"""One of so many layers sees the whole text (0: none), where files do not say it. Others count as if all did."""
HALF, FLOAT = 2, 4
"""Bytes of a key or value, and of a number of the recurrent state."""


@dataclass(frozen=True, slots=True)
class Footprint:
    """What a model keeps of a text, in bytes."""

    whole: int
    """for each position, in layers that see the whole text"""
    sliding: int = 0
    """for each position, in layers with a sliding window"""
    window: int = 0
    """positions"""
    state: int = 0
    """of all recurrent layers"""

    def chains(self, context: int) -> bool:
        """Whether sessions of up to `context` positions go back by marks, and so compute chains only.

        With a sliding window that is a choice: it is made where it saves half of these layers' cache.
        """
        return self.state > 0 or context * self.sliding > 2 * self.session(*LEAST)

    def session(self, snapshots: int, marks: int) -> int:
        """What such a session takes at most, whatever its length."""
        mark = self.state + self.window * self.sliding
        return (1 + marks) * mark + snapshots * self.state + SLACK * self.sliding


@dataclass(frozen=True, slots=True)
class Plan:
    """What all sessions of a model may take."""

    cells: int
    """positions of KV cache"""
    context: int
    """the longest path"""
    sessions: int | None = None
    """that are held at one time, where they go back by marks; None: they don't, and only `cells` limits them"""
    snapshots: int = 0
    marks: int = 0


def plan(footprint: Footprint, context: int, cells: int | None, free: int, snapshots: bool) -> Plan:
    """Share out `free` bytes: first one session with the whole context, then further ones.

    `cells`: as the user wants them; None: as many as fit, and then the context is lowered to what they hold.
    `snapshots`: whether sessions can use any.
    """
    chains = footprint.chains(min(context, cells or context))
    position = max(1, footprint.whole + (0 if chains else footprint.sliding))
    sessions, copies = None, (0, 0)
    if chains:
        least, most = ((count * snapshots, marks) for count, marks in (LEAST, MOST))
        free = max(0, free - footprint.session(*least))  # without it nothing is served at all
        share = int(free * memory.SHARE)
        more = max(0, min(share // 2, share - position * (cells or SPARE * (context + memory.ROOM))))
        copies = most if footprint.state and more >= SEVERAL * footprint.session(*most) else least
        each, first = footprint.session(*copies), footprint.session(*least)
        sessions = min((first + more) // each, 2 * memory.MOST_CONTEXTS)  # as many again may be over, and kept
        free -= int((sessions * each - first) / memory.SHARE)
    if cells is None:
        cells = max(memory.cache_tokens(position, SPARE * context, free), SPARE * 2 * memory.ROOM)
        context = min(context, cells // SPARE - memory.ROOM)
    return Plan(cells, context, sessions, *copies)


def state_bytes(metadata: Mapping[str, Any]) -> tuple[int, int]:
    """(bytes for each position, bytes for each session) of the model with these GGUF keys; what is missing counts as 0.

    A session's are those of its recurrent state or sliding window, with the fewest snapshots and marks that it gets.
    This is an estimate for a model that is not loaded. One that is loaded is measured.
    """
    try:
        footprint = estimate(metadata)
        context = min(CONTEXT, int(metadata.get(f"{metadata.get('general.architecture')}.context_length", 0)))
    except (TypeError, ValueError, OverflowError):
        return 0, 0  # keys of the wrong type: loading the file says which
    if footprint.chains(context):
        return footprint.whole, footprint.session(*LEAST)
    return footprint.whole + footprint.sliding, 0


def estimate(metadata: Mapping[str, Any]) -> Footprint:
    """From the keys of a GGUF header."""
    family = metadata.get("general.architecture", "")

    def said(name: str, layer: int = 0, usual: int = 0) -> int:
        value = metadata.get(f"{family}.{name}", usual)
        return max(0, int((value[layer] if layer < len(value) else 0) if isinstance(value, list) else value))

    layers = min(said("block_count") - said("nextn_predict_layers") - said("attention.shared_kv_layers"), 4096)
    width, window = said("embedding_length"), said("attention.sliding_window")
    pattern = metadata.get(f"{family}.attention.sliding_window_pattern", PERIODS.get(family, 1))
    inner, size, head = said("ssm.inner_size"), said("ssm.state_size"), said("kda.head_dim")
    if head:  # Kimi's delta attention
        inner, size, channels = head * said("attention.head_count"), head, 3 * head * said("attention.head_count")
    else:
        channels = inner + 2 * said("ssm.group_count") * size
    numbers = inner * size + max(0, said("ssm.conv_kernel") - 1) * channels
    numbers += width * max(0, said("shortconv.l_cache") - 1)
    numbers += width * (said("wkv.head_size") + said("token_shift_count", usual=2)) if said("wkv.head_size") else 0
    whole = sliding = state = 0
    for layer in range(layers):
        heads = said("attention.head_count", layer)
        shared = said("attention.head_count_kv", layer, heads)
        interval = said("full_attention_interval", usual=4 if str(family).startswith("qwen") and numbers else 1) or 1
        if said("attention.recurrent_layers", layer, (layer + 1) % interval) or said("wkv.head_size"):
            shared = 0
        # Nemotron has layers that are a feed-forward network alone, Falcon-H1 has attention and a state in each.
        idle = str(family).startswith("nemotron_h") and said("feed_forward_length", layer)
        state += numbers if (not shared and not idle) or family == "falcon-h1" else 0
        marked = said("attention.sliding_window_pattern", layer)
        slides = window and (marked if isinstance(pattern, list) else not pattern or (layer + 1) % pattern)
        key, value = (said(f"attention.{name}_length", usual=width // max(1, heads)) for name in ("key", "value"))
        if slides:
            key, value = said("attention.key_length_swa", usual=key), said("attention.value_length_swa", usual=value)
            sliding += shared * (key + value)
        elif shared:  # latent attention keeps keys alone
            whole += shared * (key + (0 if said("attention.key_length_mla") else value))
            whole += 2 * said("attention.indexer.key_length")
    state += width * said("hyper_connection.count") * said("ple.ngram_size") * max(0, said("ple.conv_kernel") - 1)
    return Footprint(HALF * whole, HALF * sliding, window if sliding else 0, FLOAT * state)

"""Models that skip a large model's arithmetic, but take its time and send its bytes.

Each has the `role` and the `loaded` model that a node is assembled from, and `run(work)`, which returns the result of a
job and its seconds.
"""

from collections import deque
from dataclasses import dataclass, replace

import numpy as np

from dsdpmodels.compute import Compute
from dsdpmodels.files._weights_guard import WeightsGuard
from dsdpmodels.files.models_store import locate
from dsdpmodels.parts import StageInfo
from dsdpmodels.tm1 import ROW_BYTES, Tm1Target, parse_options
from dsdproto._sequences import num_rows
from dsdproto.registry import STATE_BLOCK, Role
from dsdproto.roles.work import LayersDone, LayersWork, RowsGiven, RowsWanted, StepsWanted
from dsdproto.wire.messages import Step
from reference_nodes.runtime import stage_loading
from reference_nodes.runtime.executors import VerifyExecutor
from reference_nodes.runtime.offers import LoadedTarget, offer_of
from reference_nodes.runtime.stage_loading import LoadedStage, load_layer_range

OPTIONS = "v=512,s=0"
TM1 = f"tm-1:{OPTIONS}"
MAX_CONTEXT, CACHE_TOKENS = 1 << 15, 1 << 16
TM1_ROW_BYTES = 8
CPU_PASS_ROWS, GPU_PASS_ROWS = 8, 64
"""A pass streams the weights, so it takes at least as long as computing this many rows."""


@dataclass(frozen=True)
class Size:
    width: int
    layers: int
    kv_bytes: int
    """per layer and position"""

    @property
    def row_bytes(self):
        return 4 * self.width


SIZES = {
    "Qwen3 30B-A3B": Size(2048, 48, 2048),
    "Granite 3.3 8B": Size(4096, 40, 4096),
    "Qwen3 32B": Size(5120, 64, 4096),
    "Kimi K2": Size(7168, 61, 1152),
    "Llama 3.3 70B": Size(8192, 80, 4096),
    "Mistral Large 2": Size(12288, 88, 4096),
    "Llama 3.1 405B": Size(16384, 126, 4096),
}


def resized(rows, old_bytes, new_bytes):
    """Pad each row with zeros, or cut it."""
    table = np.frombuffer(rows, np.uint8).reshape(-1, old_bytes)
    result = np.zeros((len(table), new_bytes), np.uint8)
    result[:, :old_bytes] = table[:, :new_bytes]
    return result.tobytes()


def pass_seconds(rows, row_s, min_rows=CPU_PASS_ROWS):
    return max(rows, min_rows) * row_s if rows else 0.0


class PoolVerifier:
    """llama.cpp's pool verifier, for the last layers of a narrow model. It checks that each row is its token's."""

    role = Role.VERIFIER

    def __init__(self, part, size, row_s):
        files = locate(TM1)
        self.loaded = replace(stage_loading._verifier(files, WeightsGuard(files), part), limits=part.limits)
        self._size, self.row_s, self._narrow_bytes, self._tokens = size, row_s, None, deque()

    def run(self, work):
        rows = 0
        if isinstance(work, RowsGiven) and work.rows:
            tokens = np.frombuffer(resized(work.rows, self._size.row_bytes, 4), "<u4").tolist()
            assert tokens == list(self._tokens.popleft())
            rows, work = len(tokens), replace(work, rows=bytes(len(tokens) * self._narrow_bytes))
        result = self.loaded.executor.run(work)
        if isinstance(result, StepsWanted):
            if result.steps and not result.appends:
                self._tokens.clear()
            self._tokens += [step.tokens for step in result.steps if step.runs]
            self._narrow_bytes, result = result.row_bytes, replace(result, row_bytes=self._size.row_bytes)
        return result, pass_seconds(rows, self.row_s, GPU_PASS_ROWS)


class PoolStage:
    """Its output row is the token, padded to the model's width."""

    role = Role.STAGE

    def __init__(self, verifier, layers, size, row_s):
        own = verifier.loaded.own
        changes = {"digests": bytes(32 * len(layers)), "sequences": 256, "slots": 2 * own.slots}
        self.loaded = LoadedStage(None, None, replace(own, layers=(layers.start, layers.stop), **changes))
        self._size, self.row_s = size, row_s

    def run(self, work):
        if not isinstance(work, Step):
            return None, 0.0
        rows = work.rows or resized(np.array(work.tokens or (), "<u4").tobytes(), 4, self._size.row_bytes)
        assert len(rows) == num_rows(work) * self._size.row_bytes
        return LayersDone(rows, 0.0), pass_seconds(num_rows(work), self.row_s, GPU_PASS_ROWS)


class PipelinePart:
    """Some layers of the test model, whose rows are padded on the wire."""

    def __init__(self, layers, size, row_s):
        compute = Compute(cache_tokens=CACHE_TOKENS, max_context=MAX_CONTEXT)
        self.loaded = load_layer_range(TM1, f"{layers.start}:{layers.stop}", lambda text: None, compute)
        self.role = Role.STAGE if layers.start else Role.VERIFIER
        self._sizes, self.row_s = (size.row_bytes, TM1_ROW_BYTES), row_s

    def run(self, work):
        rows = len(work.slots) if isinstance(work, LayersWork) else 0
        if isinstance(work, LayersWork | RowsGiven):
            work = replace(work, rows=resized(work.rows, *self._sizes))
        result = self.loaded.executor.run(work)
        if isinstance(result, LayersDone):
            result = self._widened(result)
        elif isinstance(result, RowsWanted):
            rows = 0 if result.part else len(result.work.slots)
            result = replace(result, work=self._widened(result.work))
        return result, pass_seconds(rows, self.row_s)

    def _widened(self, holder):
        return replace(holder, rows=resized(holder.rows, *self._sizes[::-1]))


class WholeModel:
    """The test model with the KV cache and the image rows of a large one. It shares prefills."""

    role = Role.VERIFIER

    def __init__(self, size, row_s):
        files, self._target, self.row_s = locate(TM1), _SizedTarget(size), row_s
        executor = VerifyExecutor(self._target)
        self.loaded = LoadedTarget(files, self._target, executor, offer_of(files, self._target, executor.grammars))

    def run(self, work):
        self._target.rows = 0
        return self.loaded.executor.run(work), self._target.rows * self.row_s


class _SizedTarget(Tm1Target):
    def __init__(self, size):
        super().__init__(parse_options(OPTIONS), CACHE_TOKENS, MAX_CONTEXT)
        self.size, self.image_hidden = size, size.width
        self.layout, self.block_bytes = f"{size}", STATE_BLOCK * size.layers * size.kv_bytes
        digests = (bytes(32),) * size.layers
        self.held = StageInfo(self.name, range(size.layers), size.layers, digests, "", CACHE_TOKENS, MAX_CONTEXT)
        self.rows = 0
        """computed since the last reset, in passes through all layers"""
        self._begun = {}

    def charge(self, rows, layers=None):
        self.rows += pass_seconds(rows, (layers or self.size.layers) / self.size.layers)

    def prefill(self, key, prefix, budget):
        cached = self.cached(key, prefix)
        computed = super().prefill(key, prefix, budget)
        self.charge(computed - cached)
        return computed

    def score(self, requests):
        self.charge(sum(len(each.prefix) - self.cached(each.key, each.prefix) + len(each.tokens) for each in requests))
        return super().score(requests)

    def export(self, key, prefix, start):
        return super().export(key, prefix, start).ljust(self.block_bytes, b"\0")

    def adopt(self, key, prefix, start, blocks):
        assert {len(block) for block in blocks} == {self.block_bytes}
        wide, self.block_bytes = self.block_bytes, STATE_BLOCK * ROW_BYTES
        try:
            return super().adopt(key, prefix, start, [block[: self.block_bytes] for block in blocks])
        finally:
            self.block_bytes = wide

    # `Assists` and `TakesHelp`

    def as_stage(self):
        return _SizedStage(self)

    def all_layers(self):
        return self.held, self.size.row_bytes, self.size.kv_bytes

    def fork(self, key, session, prefix):
        pass

    def begin(self, key, tokens, start, count, layers):
        self._begun[key] = tokens, layers
        self.charge(count, layers)
        return bytes(count * self.size.row_bytes)

    def later_state(self, key, prefix, start, layers):
        return bytes((len(prefix) - start) * (self.size.layers - layers) * self.size.kv_bytes)

    def complete(self, key, start, state, rows):
        later = self.size.layers - self._begun[key][1]
        assert len(state) == len(rows) // self.size.row_bytes * later * self.size.kv_bytes

    def finish(self, key, prefix, start, rows, layers):
        self.charge(len(prefix) - start, self.size.layers - layers)
        return rows

    def hand_over(self, key, session, length, seam=None, tail=()):
        tokens, _ = self._begun.pop(key)
        Tm1Target.prefill(self, session, (*tokens[:length], *tail), length + len(tail))
        self.charge(len(tail))


class _SizedStage:
    def __init__(self, target):
        self._target, self.held = target, target.held

    def make_room(self, slots, max_context, part=None):
        self._layers = len(part or ())

    def compute(self, slots, parents, rows, coordinates=b""):
        assert len(rows) == len(slots) * self._target.size.row_bytes
        self._target.charge(len(slots), self._layers)
        return rows

    def state(self, slots):
        return bytes(len(slots) * self._layers * self._target.size.kv_bytes)

    def restore(self, slots, parents, state):
        assert len(state) == len(slots) * self._layers * self._target.size.kv_bytes

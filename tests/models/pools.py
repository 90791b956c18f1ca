"""Tiny GGUF models that are deep enough to be cut, and pools of them in one process."""

from contextlib import contextmanager, nullcontext
from dataclasses import replace

import pytest
from gguf import GGUFReader, GGUFWriter

from dsdpmodels.files._gguf.reader import read_gguf
from dsdpmodels.llamacpp import _memory_plan
from dsdpmodels.llamacpp._memory_plan import Demand
from dsdpmodels.llamacpp._pool import check, verifier
from dsdpmodels.llamacpp._pool.loading import open_layers
from dsdpmodels.llamacpp._pool.view import ViewSource
from dsdproto.registry import MAX_PAYLOAD
from tests.models.popular_gguf import LAYOUTS, QWEN35, derived, popular_gguf
from tests.models.shared_context import FAST
from tests.support.pool import Pool


def _repeated(name, dense=0):
    """Return a layout with three times the layers. Its first `dense` layers are not repeated."""
    layout = LAYOUTS[name]
    keys = {
        key: value * 3
        if isinstance(value, list) and len(value) == len(layout.layers) and "sections" not in key
        else value
        for key, value in layout.keys.items()
    }
    layers = layout.layers + layout.layers[-1:] * 2 * len(layout.layers) if dense else layout.layers * 3
    return replace(layout, keys=keys, layers=layers)


_PERIOD_OF_4 = QWEN35 | {"full_attention_interval": 4}
DEEP = {
    **{name: _repeated(name) for name in (
        "llama-3.1-8b", "qwen3-8b", "qwen3-coder-30b", "qwen2.5-coder-7b", "devstral-small-2", "gpt-oss-20b",
        "muse-glimmer-30b", "granite-4.0-h", "nemotron-3-nano", "mamba2",
    )},
    "glm-4.7-flash": _repeated("glm-4.7-flash", dense=1),
    "laguna-xs": _repeated("laguna-xs", dense=1),
    "lfm2.5-8b-a1b": derived("lfm2-8b-a1b", "lfm2", range(12)),
    "lfm2-window": derived("lfm2.5-1.2b", "lfm2", range(12), {"attention.sliding_window": 32}),
    "qwen3.8-27b": derived("qwen3.5-27b", "qwen35", range(12), _PERIOD_OF_4),
    "qwen3.6-35b-a3b": derived("qwen3.5-35b-a3b", "qwen35", range(12), _PERIOD_OF_4),
    "gemma-3-12b": derived("gemma-3-12b", "gemma3", range(18)),
    "gemma-4-31b": derived("gemma-4-12b", "gemma4", range(18)),
    "gemma-4-26b-a4b": derived("gemma-4-26b-a4b", "gemma4", range(12)),
    "granite-3.3-8b": derived("granite-3.3-8b", "refact", range(12)),
    "smollm3-3b": derived("smollm3-3b", "smaug-bpe", range(12)),
}  # fmt: skip


def deep_gguf(folder, name):
    """Write a model in which rounding cannot flip a choice of experts."""
    layout = DEEP[name]
    used = {"expert_used_count": layout.keys["expert_count"]} if layout.keys.get("expert_count") else {}
    return popular_gguf(folder, name, "F32", replace(layout, keys=layout.keys | used))


@contextmanager
def _fixed_sizes(swap_positions):
    def plan_swap(*arguments):
        swap, _ = _memory_plan.plan_swap(*arguments)
        size = swap_positions * swap.position_bytes + swap_positions // 64 * swap.checkpoint_bytes
        return replace(swap, max_bytes=size), 4

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(verifier, "plan_swap", plan_swap)
        yield


def open_part(path, layers, compute=FAST, cells=512, head=None):
    with _fixed_sizes(0):
        return open_layers(path, "m", layers, Demand(compute, cells, cells, True, head_file=head), bytes(32))


@contextmanager
def one_checker(source):
    """Check all views in this block with one worker, because starting one takes a second."""
    with check.view_checker(source) as checker, pytest.MonkeyPatch.context() as patch:
        patch.setattr(check, "view_checker", lambda _: nullcontext(checker))
        yield checker


def open_pool(path, cuts, compute=FAST, cells=512, swap_positions=4096, head=None, max_payload=MAX_PAYLOAD):
    """Return the pooled target, and the `Pool` of its stages."""
    source = ViewSource(path)
    with one_checker(source):
        bounds = zip([0, *cuts], [*cuts, source.layers])
        *stages, last = (open_part(path, range(*each), compute, cells, head) for each in bounds)
    pool = Pool(last.held, last.limits, source.vocab_size, max_payload)
    for stage in stages:
        pool.add(stage)
    with _fixed_sizes(swap_positions):
        return last.pooled_target(pool.group.layout, pool.ask), pool


def write_shards(path, folder):
    """Write a model again as the shards of `llama-gguf-split`, and return the first."""
    keys, tensors, _ = read_gguf(path)
    writer = GGUFWriter(folder / "model.gguf", keys["general.architecture"], split_max_tensors=len(tensors) // 3 + 1)
    for field in GGUFReader(path).fields.values():
        if not field.name.startswith(("GGUF.", "general.architecture")):
            writer.add_key_value(field.name, field.contents(), *field.types)
    for name, tensor in tensors.items():
        writer.add_tensor(name, tensor.data, raw_dtype=tensor.tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return folder / "model-00001-of-00003.gguf"

"""Aliases for this package's moved modules and renamed names. See :mod:`dsdproto.old_paths`."""

from dsdproto import old_paths

MOVED: dict[str, str] = {
    "dsdpmodels._tm1_layers": "dsdpmodels._testmodel.layers",
    "dsdpmodels.choice": "dsdpmodels._engine_selection",
    "dsdpmodels.files._gguf_types": "dsdpmodels.files._gguf.tensor_types",
    "dsdpmodels.files._weight_types": "dsdpmodels.files._gguf.weight_types",
    "dsdpmodels.files.control_tokens": "dsdpmodels.files._tokenizer.control_tokens",
    "dsdpmodels.files.converted": "dsdpmodels.files._gguf.conversion_cache",
    "dsdpmodels.files.gguf_blocks": "dsdpmodels.files._gguf.blocks",
    "dsdpmodels.files.gguf_config": "dsdpmodels.files._gguf.config",
    "dsdpmodels.files.gguf_export": "dsdpmodels.files._gguf.export",
    "dsdpmodels.files.gguf_reader": "dsdpmodels.files._gguf.reader",
    "dsdpmodels.files.gguf_tokenizer": "dsdpmodels.files._gguf.tokenizer",
    "dsdpmodels.files.hub": "dsdpmodels.files._hub.download",
    "dsdpmodels.files.hub_cache": "dsdpmodels.files._hub.cache",
    "dsdpmodels.files.hub_layers": "dsdpmodels.files._hub.partial_download",
    "dsdpmodels.files.hub_listing": "dsdpmodels.files._hub.listing",
    "dsdpmodels.files.known": "dsdpmodels.files._digest_cache",
    "dsdpmodels.files.mapped": "dsdpmodels.files._mmap",
    "dsdpmodels.files.retelling": "dsdpmodels.files._chat.legacy_rewrites",
    "dsdpmodels.files.rounded": "dsdpmodels.files._builtin_models",
    "dsdpmodels.files.sandbox": "dsdpmodels.files._chat.sandbox",
    "dsdpmodels.files.served": "dsdpmodels.files._served_names",
    "dsdpmodels.files.spelling": "dsdpmodels.files._tokenizer.token_bytes",
    "dsdpmodels.files.splitters": "dsdpmodels.files._tokenizer.pre_tokenizers",
    "dsdpmodels.files.tokenizer_files": "dsdpmodels.files._tokenizer.loader",
    "dsdpmodels.gpus": "dsdpmodels._gpu.detection",
    "dsdpmodels.grammar.heavy": "dsdpmodels.grammar._compile_limits",
    "dsdpmodels.grammar.trial": "dsdpmodels.grammar._worker_process",
    "dsdpmodels.grammar.words": "dsdpmodels.grammar._vocabulary",
    "dsdpmodels.groups": "dsdpmodels._cgroups",
    "dsdpmodels.obtaining": "dsdpmodels._download",
    "dsdpmodels.own._guessing": "dsdpmodels.own._head_drafting",
    "dsdpmodels.own._trail": "dsdpmodels.own._recurrent_cache",
    "dsdpmodels.own.kept": "dsdpmodels.own._weight_cache",
    "dsdpmodels.own.opening": "dsdpmodels.own._loader",
    "dsdpmodels.own.parted": "dsdpmodels.own._pipeline",
    "dsdpmodels.own.portion": "dsdpmodels.own._stage_memory",
    "dsdpmodels.own.rounding": "dsdpmodels.own._quantization",
    "dsdpmodels.own.team": "dsdpmodels.own._thread_pool",
    "dsdpmodels.parts.places": "dsdpmodels.parts._slots",
    "dsdpmodels.pretended": "dsdpmodels._testmodel.latency",
    "dsdpmodels.probe": "dsdpmodels._invariance_probe",
    "dsdpmodels.pytorch.part": "dsdpmodels.pytorch._pipeline",
    "dsdpmodels.repeats": "dsdpmodels._ngram_index",
    "dsdpmodels.room": "dsdpmodels._memory_check",
    "dsdpmodels.shelf": "dsdpmodels._model_info",
    "dsdpmodels.tm1_parts": "dsdpmodels._testmodel.pipeline",
}
"""New import path by old path."""
OLD_NAMES: dict[str, dict[str, str]] = {
    "dsdpmodels._memory_check": {"Wanted": "ModelToLoad"},
    "dsdpmodels._testmodel.latency": {"PretendedTarget": "SimulatedTarget"},
    "dsdpmodels.own._head_drafting": {"ComputesGuesses": "ComputesDrafts"},
    "dsdpmodels.own._thread_pool": {"Part": "RangeEmitter", "Team": "ThreadPool"},
    "dsdpmodels.own._weight_cache": {"Kept": "CachedWeights"},
    "dsdpmodels.parts": {"Held": "StageInfo"},
    "dsdpmodels.parts._slots": {"Places": "SlotTable"},
    "dsdpmodels.pytorch.model": {"Known": "DecoderOutput"},
}
"""For each module, the new name by old name."""


def install() -> None:
    """Make the old paths and names importable."""
    old_paths.install(MOVED, OLD_NAMES)

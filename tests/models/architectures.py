"""A tiny random model of each architecture in the pinned llama.cpp, which itself names the tensors to write."""

import ctypes
import zlib
from ctypes import c_bool, c_char_p, c_int, c_void_p
from itertools import count, takewhile

import numpy as np

from dsdplab.bench._gguf_writer import prefixed, write_file
from dsdpmodels.llamacpp._placement import Placement
from dsdpmodels.llamacpp._pool.nodes import Tensor
from dsdpmodels.llamacpp.library import load_library, pop_errors
from tests.models.popular_gguf import VOCAB_SIZE, _random_tensor, _tokenizer

LAYERS, WIDTH = 8, 128

# fmt: off
KEYS = {
    "block_count": LAYERS, "context_length": 1024, "vocab_size": VOCAB_SIZE, "embedding_length": WIDTH,
    "feed_forward_length": WIDTH, "use_parallel_residual": True, "logit_scale": 0.5, "residual_scale": 0.5,
    "attention.head_count": 2, "attention.head_count_kv": 2, "attention.clamp_kqv": 8.0,
    "attention.layer_norm_epsilon": 1e-5, "attention.layer_norm_rms_epsilon": 1e-5,
    "rope.dimension_sections": [12, 10, 10, 0],
}
# Every expert is used, so that rounding cannot flip a choice.
EXPERTS = {
    "expert_count": 2, "expert_used_count": 2, "expert_shared_count": 1, "expert_feed_forward_length": 64,
    "expert_shared_feed_forward_length": 64, "expert_gating_func": 2, "expert_weights_scale": 1.0,
    "expert_weights_norm": True, "leading_dense_block_count": 1, "interleave_moe_layer_step": 2,
}
WINDOW = {"attention.sliding_window": 32}
ALTERNATING = WINDOW | {"attention.sliding_window_pattern": [True, False] * 4}
PERIOD_OF_2 = WINDOW | {"attention.sliding_window_pattern": 2}
MIXED = {"attention.head_count_kv": [0, 2] * 4}
MAMBA = {
    "ssm.conv_kernel": 4, "ssm.inner_size": 256, "ssm.state_size": 32, "ssm.time_step_rank": 4, "ssm.group_count": 2,
}
DELTA = MAMBA | {"ssm.inner_size": 128, "full_attention_interval": 2}
LATENT = {
    "attention.head_count_kv": 1, "attention.key_length": 96, "attention.value_length": 64, "attention.q_lora_rank": 64,
    "attention.kv_lora_rank": 64, "attention.key_length_mla": 64, "attention.value_length_mla": 64,
    "rope.dimension_count": 32,
}
KDA = LATENT | {
    "attention.head_count_kv": [0, 1] * 4, "ssm.conv_kernel": 4, "kda.head_dim": 64, "kda.safe_gate": True,
    "kda.gate_lower_bound": -5.0,
}
# With few heads, many positions would tie at a score of 0.
INDEXER = {"attention.indexer.head_count": 32, "attention.indexer.key_length": 64, "attention.indexer.top_k": 512}
STREAMS = {"hyper_connection.count": 4, "hyper_connection.sinkhorn_iterations": 2, "hyper_connection.epsilon": 1e-6}
RWKV = {
    "wkv.head_size": 64, "time_mix_extra_dim": 32, "time_decay_extra_dim": 32,
    **{f"attention.{name}_lora_rank": 32 for name in ("decay", "iclr", "value_residual_mix", "gate")},
}
GEMMA_4 = ALTERNATING | {
    "embedding_length_per_layer_input": 0, "attention.key_length_swa": 64, "attention.value_length_swa": 64,
}
NEMOTRON = MAMBA | {
    "feed_forward_length": [0, 0, WIDTH] * 2 + [0, 0], "attention.head_count_kv": [0, 2, 0] * 2 + [0, 2],
}
CHANGES = {
    **dict.fromkeys((
        "arctic", "bailingmoe", "bailingmoe2", "dbrx", "deepseek", "deepseek2-ocr", "dots1", "ernie4_5-moe", "glm4moe",
        "granitemoe", "grok", "hunyuan-moe", "hy_v3", "llama4", "minimax-m2", "olmoe", "phimoe", "qwen2moe", "qwen3moe",
        "k2-horizon",
    ), EXPERTS),
    **dict.fromkeys(("cohere2", "gemma2", "gemma3", "olmo2", "plamo3"), PERIOD_OF_2),
    **dict.fromkeys(("afmoe", "exaone-moe", "gpt-oss", "laguna", "mellum"), EXPERTS | WINDOW),
    **dict.fromkeys(("granite_swa", "muse-glimmer", "spark2_5"), ALTERNATING),
    **dict.fromkeys(("cohere2moe", "mimo2", "step35"), EXPERTS | ALTERNATING),
    **dict.fromkeys(("deepseek2", "mistral4"), EXPERTS | LATENT),
    **dict.fromkeys(("deepseek32", "glm-dsa"), EXPERTS | LATENT | INDEXER),
    **dict.fromkeys(("mamba", "mamba2", "falcon-h1"), MAMBA),
    **dict.fromkeys(("rwkv6", "rwkv7"), RWKV),
    **dict.fromkeys(("rwkv6qwen2", "arwkv7"), RWKV | {"token_shift_count": 1}),
    "apertus": {f"xielu.{name}": [0.5] * LAYERS for name in ("alpha_n", "alpha_p", "beta", "eps")},
    "baichuan": {"block_count": 32},
    "bailingmoe3": EXPERTS | KDA | {"rope.dimension_sections": None},
    "deepseek4": EXPERTS | WINDOW | INDEXER | STREAMS | {
        "leading_dense_block_count": None, "expert_gating_func": 4, "hash_layer_count": 2, "swiglu_clamp_exp": 10.0,
        "attention.key_length": 64, "attention.value_length": 64, "attention.indexer.key_length": 128,
        "rope.dimension_count": 32, "attention.head_count_kv": 1, "attention.q_lora_rank": 64,
        "attention.output_group_count": 2, "attention.output_lora_rank": 32, "attention.compress_rope_freq_base": 1.6e5,
        "attention.compress_ratios": [0, *[4, 128] * 3, 4, 0],
    },
    "dots3note": EXPERTS | LATENT | INDEXER | ALTERNATING | {
        "attention.indexer.types": [0, 1] * 4, "rope.freq_base_swa": 1e4,
        **{f"{key}_swa": size for key, size in LATENT.items() if "length" in key or "kv_lora" in key},
    },
    "gemma3n": WINDOW | {"block_count": 22},
    "gemma4": GEMMA_4,
    "glm4": {"rope.dimension_sections": None},
    "glm5-next": EXPERTS | KDA | INDEXER | STREAMS | {
        "attention.key_length": 64, "rope.dimension_count": 0, "attention.indexer.kpool": 4,
    },
    "granitehybrid": MAMBA | MIXED,
    "graniteswitch": {
        "adapters.count": 1, "adapters.lora_rank": 8, "adapters.token_ids_activate": [5],
        "adapters.token_ids_substitute": [6],
    },
    "grovemoe": EXPERTS | {"expert_group_scale": 0.5, "experts_per_group": 1, "expert_chunk_feed_forward_length": 64},
    "hrm_text": {"hrm.layers_per_stack": 2, "hrm.h_cycles": 1, "hrm.l_cycles": 3},
    "hy_v4": EXPERTS | LATENT | INDEXER | STREAMS | {
        "hyper_connection.magnitude": 2.0, "swiglu_clamp_exp": 10.0, "attention.indexer.types": [1, 0] * 4,
    },
    "jamba": MAMBA | MIXED,
    "kimi-k3": EXPERTS | KDA | {
        "attn_res.block_size": 2, "expert_latent_length": 64, "activation.situ_beta": 4.0,
        "activation.situ_linear_beta": 25.0,
    },
    "kimi-linear": EXPERTS | KDA,
    "lfm2": MIXED | {"shortconv.l_cache": 3},
    "lfm2moe": EXPERTS | MIXED | {"shortconv.l_cache": 3},
    "maple": EXPERTS | ALTERNATING | {"swiglu_clamp_exp": 7.0},
    "minicpm3": {"attention.q_lora_rank": 64, "attention.kv_lora_rank": 64, "rope.dimension_count": 32},
    "minimax-01": EXPERTS | {"full_attention_interval": 2},
    "minimax-m3": EXPERTS | INDEXER | {
        "attention.indexer.head_count": 2, "attention.indexer.block_size": 16, "attention.indexer.local_blocks": 1,
    },
    "mpt": {"attention.max_alibi_bias": 8.0},
    "nemotron_h": NEMOTRON,
    "nemotron_h_moe": EXPERTS | NEMOTRON,
    "plamo2": MAMBA | MIXED | {"ssm.group_count": 0},
    "qwen35": DELTA,
    "qwen35moe": EXPERTS | DELTA,
    "qwen3next": EXPERTS | DELTA,
    "qwen3tts": {"vocab_size": 3072},
    "qwen3vl": {"n_deepstack_layers": 3},
    "qwen3vlmoe": EXPERTS | {"n_deepstack_layers": 3},
    "qwen4exp": EXPERTS | DELTA | INDEXER | {
        "hyper_connection.count": 2, "hyper_connection.low_rank": 32, "attention.compress_ratios": [0, 4] * 4,
        "embedding_length_per_layer_input": 32, "ple.layers": [2], "ple.ngram_size": 3, "ple.heads_per_ngram": 2,
        "ple.conv_kernel": 4, "ple.eos_token_id": VOCAB_SIZE - 1,
        "ple.layer_multipliers": np.array([1000003, 998244353, 2147483647], np.uint64),
        "ple.head_offsets": np.array([0, 128, 256, 384], np.uint64),
        "ple.head_vocab_sizes": np.array([127, 113, 109, 107], np.uint64),
    },
    "smallthinker": EXPERTS | WINDOW | {"block_count": 16},
}
"""What an architecture needs in addition to `KEYS`."""
NOT_SERVED = {
    **{family: {} for family in (
        "chameleon", "clef", "clip", "cogvlm", "dflash", "dream", "eagle3", "gemma4-assistant", "gptj", "llada",
        "llada-moe", "llama-embed", "plm", "rnd1", "t5", "t5encoder",
    )},
    **{family: {"attention.causal": False} for family in (
        "bert", "eurobert", "gemma-embedding2", "jina-bert-v2", "jina-bert-v3", "modern-bert", "neo-bert", "nomic-bert",
        "nomic-bert-moe", "wavtokenizer-dec",
    )},
    "gemma-embedding": {"pooling_type": 1},
}
"""The architectures that DSDP does not serve as targets, with the keys of their files that show it."""
# fmt: on


def _function(name, result, *arguments):
    return ctypes.CFUNCTYPE(result, *arguments)((name, load_library()))


def architectures():
    """Return the names of all architectures in the library."""
    name_of = _function("_Z13llm_arch_name8llm_arch", c_char_p, c_int)
    return list(takewhile(lambda name: "unknown" not in name, (name_of(number).decode() for number in count())))


def tiny_gguf(folder, family, changes=None, name=None):
    """Write a model of an architecture once, with float32 weights. `changes` replaces some keys."""
    path = folder / f"{name or family}.gguf"
    if path.exists():
        return path
    own = KEYS | CHANGES.get(family, {}) | (changes or {})
    keys = prefixed(family, own) | {key: value for key, value in own.items() if key.startswith("xielu.")}
    keys |= _tokenizer("gpt-2") if own["vocab_size"] == VOCAB_SIZE else {"tokenizer.ggml.model": "none"}
    shapes = _tensor_shapes(write_file(path.with_suffix(".keys"), keys, {}))
    if family == "rwkv6qwen2":  # With this optional tensor, llama.cpp would need others that it does not load.
        shapes = {tensor: shape for tensor, shape in shapes.items() if "time_mix_first" not in tensor}
    return write_file(path, keys, {tensor: _weights(family, tensor, shape) for tensor, shape in shapes.items()})


def _weights(family, tensor, shape):
    rng = np.random.default_rng(zlib.crc32(tensor.encode()))
    if "tid2eid" in tensor:
        return rng.integers(0, 2, shape, np.int32)
    values = _random_tensor(rng, "ssm_a" if tensor.endswith(".ssm_a") else tensor, shape)
    # These do not scale their attention scores, so random weights would magnify rounding errors.
    return values / 8 if family in ("gemma3n", "gemma4") and "q_norm" in tensor else values


class _GgufParams(ctypes.Structure):
    _fields_ = (("no_alloc", c_bool), ("context", c_void_p))


def _tensor_shapes(keys_file):
    """Return all tensors that llama.cpp would read, optional ones too, with the row length last."""
    library, shapes = load_library(), {}

    @ctypes.CFUNCTYPE(None, ctypes.POINTER(Tensor), c_void_p)
    def record(pointer, _):
        sizes = list(pointer.contents.shape)
        while len(sizes) > 1 and sizes[-1] == 1:
            sizes.pop()
        shapes[pointer.contents.name.decode()] = sizes[::-1]

    params = Placement().params(library)
    metadata = _function("gguf_init_from_file", c_void_p, c_char_p, _GgufParams)(bytes(keys_file), _GgufParams(True))
    create = _function("llama_model_init_from_user", c_void_p, c_void_p, type(record), c_void_p, type(params))
    model = create(metadata, record, None, params)
    assert model, pop_errors()
    library.llama_model_free(model)
    _function("gguf_free", None, c_void_p)(metadata)
    return shapes

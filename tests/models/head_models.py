"""Tiny random targets with separate draft heads, and two oracles for any engine: transformers and llama-server.

Equal output proves nothing about a head, because the target corrects it. These compare the head's own logits.
"""

from __future__ import annotations

import re
import subprocess
import sys
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
import transformers
from gguf import MODEL_ARCH, GGUFReader, get_tensor_name_map
from transformers.generation import candidate_generator as generators
from transformers.modeling_layers import MtpLayer

from dsdplab.bench._gguf_writer import prefixed, write_file
from dsdplab.bench.hf_gguf import write_gguf_of
from dsdplab.bench.random_models import SHAPE, VOCABULARY, random_model, write_folder
from dsdpmodels.base import TreeRequest
from tests.models import stacks
from tests.models.block_families import FULL, SLIDING
from tests.models.popular_gguf import _tokenizer

TEXT = np.random.default_rng(5).integers(3, 500, 650).tolist()
SHORT_STEPS = (("main", 9), ("main", 12), ("main", 45), ("main", 48), ("fork", 60), ("main", 52))
"""(session, text length). Each step rejects a draft, and the one at 48 accepts a side branch."""
STEPS = (*SHORT_STEPS, ("main", 300), ("main", 650), ("main", 630))
"""Adds long prefills and a rollback."""
DRAFTS = 3
TOLERANCE = 0.02
"""The largest relative error of a correct head's logits."""
PROMPT = list(range(300, 330))
ROUNDS = 20
WINDOW = 21
_GREEDY = transformers.GenerationConfig(max_length=2000, do_sample=False)


@dataclass
class Pair:
    """A target and its head. Files are written under `root` on first use."""

    name: str
    root: Path
    speculation = "MTP"

    @cached_property
    def target(self) -> Path:
        """The target's GGUF file, in F32 and without a head."""
        path = self.root / f"{self.name}.gguf"
        self._write_target(path)
        return path

    def _write_target(self, path):
        write_gguf_of(self.model, path, tokenizer=_tokenizer("qwen2"))

    def head(self, kind: str = "F32") -> Path:
        """The head's GGUF file, with matrices of this ggml type. Its own directory keeps it from being discovered."""
        path = self.root / f"{self.name}-{kind}" / f"{self.speculation.lower()}-{self.name}.gguf"
        if not path.exists():
            path.parent.mkdir()
            keys, tensors = self.head_contents()
            matrices = [name for name, value in tensors.items() if value.ndim > 1 and "gate_inp" not in name]
            write_file(path, keys, tensors, dict.fromkeys(matrices, kind))
        return path

    @cached_property
    def expected(self) -> dict[int, np.ndarray]:
        """The logits of greedy drafts in transformers, [DRAFTS, vocabulary], by the length of `TEXT`."""
        with torch.no_grad():
            return {length: self.draft_logits(torch.tensor([TEXT[:length]])).numpy() for _, length in STEPS}

    @cached_property
    def server_drafts(self) -> list[int]:
        """What `greedy_drafts` should return, read from the log of the pinned llama-server."""
        script = Path(__file__).with_name("head_server.py")
        arguments = [self.target, self.head(), self.speculation, DRAFTS, (ROUNDS + 2) * (DRAFTS + 1), *PROMPT]
        command = [sys.executable, "-P", script, *map(str, arguments)]
        log = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=300, check=False).stdout
        drafts = [int(token) for token in re.findall(rb"draft candidate +0, pos +\d+: +(\d+)", log)][: ROUNDS * DRAFTS]
        assert len(drafts) == ROUNDS * DRAFTS, log[-2000:]
        assert len(set(drafts)) >= 15, f"too few distinct drafts to prove anything: {drafts}"
        return drafts


def walk(target, pair: Pair, steps=STEPS) -> tuple[list[float], list[bytes]]:
    """Return the head's worst relative error at each step (infinite without drafts), and the target's logits."""
    errors, logits = [], []
    for key, length in steps:
        if key == "fork":
            target.share(key, "main", 47)
        text = TEXT[:length]
        target.prefill(key, text[:-4], length)
        # Nodes 1 and 3 are accepted. Under node 2, node 4 makes the deepest branch a wrong one.
        parents = [0, 1, 1, 2 if length == 48 else 3]
        (rows,) = target.score([TreeRequest(key, text[:-3], [text[-3], 7, text[-2], 8], parents)])
        logits.append(rows.row(3).tobytes())
        errors.append(draft_error(target, key, text, pair.expected[length]))
    for key in dict(steps):
        target.release(key)
    return errors, logits


def draft_error(target, key, text: list[int], expected: np.ndarray) -> float:
    """Return the worst relative error of the head's logits after `text`, or infinity if drafts are missing."""
    rows = []

    def choose(row, before):
        rows.append(row.copy())
        return int(expected[len(before)].argmax())  # The oracle's token, so that a near tie changes nothing.

    if not target.has_head or len(target.guess(key, text, DRAFTS, choose)) < DRAFTS:
        return np.inf
    return float(max(np.linalg.norm(rows - expected, axis=1) / np.linalg.norm(expected, axis=1)))


def greedy_drafts(target, expected=()) -> list[int]:
    """Decode `PROMPT` greedily with the head for `ROUNDS` rounds, and return all drafts.

    Where rounding decides between two tokens, the `expected` draft wins.
    """
    text, drafts, found = [*PROMPT], [], []
    preferred = iter(expected)

    def choose(row, before):
        best = int(row.argmax())
        token = next(preferred, best)
        return token if row[best] - row[token] < 0.005 else best

    target.prefill("greedy", text, len(text))
    for _ in range(ROUNDS):
        (rows,) = target.score([TreeRequest("greedy", [*text], drafts, range(len(drafts)))])
        for node, draft in enumerate([*drafts, None]):
            text.append(int(rows.row(node).argmax()))
            if text[-1] != draft:
                break
        drafts = target.guess("greedy", text, DRAFTS, choose)
        found += drafts
    target.release("greedy")
    return found


def _randomized(model, query_scale):
    """Leave no weight at a neutral value, which would hide an engine that ignores it."""
    seeded = torch.Generator().manual_seed(3)
    for name, value in model.state_dict().items():
        noise = torch.randn(value.shape, generator=seeded)
        new = 1 + 0.15 * noise if value.ndim == 1 else 0.08 * noise
        value.copy_((new * (query_scale if "q_norm" in name else 1)).bfloat16())
    return model.eval()


def _gguf_tensors(model, architecture, special):
    """Name the tensors as the gguf package does. `special` has the names that it lacks, without the layer."""
    names, tensors = get_tensor_name_map(architecture, 8), {}
    for name, value in model.state_dict().items():
        stem = name.removeprefix("model.").removesuffix(".weight")
        layer, rest = re.fullmatch(r"(?:layers\.(\d+)\.)?(.*)", stem).groups()
        if rest in special:
            tensors[f"blk.{layer}." * bool(layer) + special[rest]] = value.numpy()
        elif rest != "lm_head":
            tensors[names[f"model.{stem}"] + ".weight"] = value.numpy()
        elif not model.config.tie_word_embeddings:
            tensors["output.weight"] = value.numpy()
    return tensors


def _sharing_modes(config):
    own = config.layer_types[: config.num_hidden_layers - config.num_kv_shared_layers]
    stores = [None if kind in own[n + 1 :] else "store" for n, kind in enumerate(own)]
    return stores + ["reuse"] * config.num_kv_shared_layers


# transformers 5.23.0 raises for a model whose layers all share a KV cache, and exposes none if no layer does.
with_shared_kv = patch.object(transformers.Gemma4TextConfig, "kv_sharing_modes", property(_sharing_modes), create=True)
_GEMMA = SHAPE | {"sliding_window": WINDOW, "head_dim": 64, "global_head_dim": 128, "hidden_size_per_layer_input": 0}
_VALUES_FROM_KEYS = {"attention_k_eq_v": True, "num_global_key_value_heads": 1}
_GEMMA_TARGETS = {
    "gemma-e2b": {
        "hidden_size_per_layer_input": 64,
        "vocab_size_per_layer_input": VOCABULARY,
        "num_kv_shared_layers": 2,
    },
    # Every expert is chosen, so that rounding cannot change the choice.
    "gemma-26b": {"enable_moe_block": True, "num_experts": 2, "top_k_experts": 2, "moe_intermediate_size": 64},
    "gemma-31b": {},
}
_GEMMA_TENSORS = {
    "pre_projection": "nextn.pre_projection.weight",
    "post_projection": "nextn.post_projection.weight",
    "router.scale": "ffn_gate_inp.scale",
    "router.per_expert_scale": "ffn_down_exps.scale",
}


class Gemma(Pair):
    """Gemma 4 and its assistant, of unequal widths. At least two target layers of each kind write a KV cache."""

    def _fields(self, assistant):
        fields = _GEMMA | ({} if self.name == "gemma-e2b" else _VALUES_FROM_KEYS)
        if assistant:
            fields |= {"hidden_size": 128, "num_kv_shared_layers": 4, "vocab_size_per_layer_input": 0}
            return fields | {"num_hidden_layers": 4, "layer_types": [SLIDING] * 3 + [FULL], "num_attention_heads": 2}
        fields |= {"num_hidden_layers": 6, "layer_types": [SLIDING, FULL] * 3, "final_logit_softcapping": 30.0}
        return fields | _GEMMA_TARGETS[self.name]

    @cached_property
    @with_shared_kv
    def model(self):
        # Gemma 4 does not scale attention scores, so larger queries would magnify rounding errors.
        return _randomized(random_model("gemma4_text", **self._fields(False)), 1 / 6)

    @cached_property
    @with_shared_kv
    def assistant(self):
        text = transformers.Gemma4TextConfig(**self._fields(True))
        config = transformers.Gemma4AssistantConfig(text_config=text, backbone_hidden_size=SHAPE["hidden_size"])
        model = _randomized(transformers.Gemma4AssistantForCausalLM(config), 1 / 6)
        model.generation_config.num_assistant_tokens = DRAFTS
        return model

    @cached_property
    def folders(self) -> tuple[Path, Path]:
        """The target and the assistant as Hugging Face folders."""
        paths = self.root / self.name, self.root / f"{self.name}-head"
        write_folder(self.model, paths[0])
        write_folder(self.assistant, paths[1])
        return paths

    def _write_target(self, path):
        write_file(path, *self._contents("gemma4", self.model, self._fields(False), {}))

    def head_contents(self):
        keys = {"embedding_length_out": SHAPE["hidden_size"], "nextn_predict_layers": 4}
        return self._contents("gemma4-assistant", self.assistant, self._fields(True), keys)

    def _contents(self, architecture, model, fields, keys):
        sliding = [kind == SLIDING for kind in fields["layer_types"]]
        keys = keys | _common_keys(fields) | {
            "attention.head_count_kv": [2 if each else fields.get("num_global_key_value_heads", 2) for each in sliding],
            "attention.layer_norm_rms_epsilon": 1e-6,
            "attention.sliding_window": WINDOW,
            "attention.sliding_window_pattern": sliding,
            "attention.shared_kv_layers": fields.get("num_kv_shared_layers", 0),
            "embedding_length_per_layer_input": fields["hidden_size_per_layer_input"],
            "expert_count": fields.get("num_experts"),
            "expert_used_count": fields.get("top_k_experts"),
            "expert_feed_forward_length": fields.get("moe_intermediate_size"),
            "final_logit_softcapping": fields.get("final_logit_softcapping"),
            "rope.freq_base": 1e6,
            "rope.freq_base_swa": 1e4,
        }  # fmt: skip
        for key in ("attention.key_length", "attention.value_length", "rope.dimension_count"):
            keys |= {key: 128, f"{key}_swa": 64}
        tensors = _gguf_tensors(model, MODEL_ARCH.GEMMA4, _GEMMA_TENSORS)
        tensors["rope_freqs.weight"] = np.array([1] * 16 + [1e30] * 48, np.float32)
        return prefixed(architecture, keys) | _tokenizer("gemma4"), tensors

    def draft_logits(self, ids, **inputs):
        out = self.model(
            ids[:, :-1], output_hidden_states=True, return_shared_kv_states=True, use_cache=False, **inputs
        )
        # transformers would show the head WINDOW + 1 keys. The engines follow llama.cpp, which shows it WINDOW - 1.
        out.shared_kv_states[SLIDING] = tuple(each[:, :, 1 - WINDOW :] for each in out.shared_kv_states[SLIDING])
        embedding = self.model.get_input_embeddings()
        generator = generators.SinglePositionMultiTokenCandidateGenerator(self.assistant, embedding, _GREEDY)
        return generator.get_candidates(ids, {}, out, False, 0)[1][0]


def _common_keys(fields):
    return {
        "block_count": fields["num_hidden_layers"],
        "context_length": fields["max_position_embeddings"],
        "embedding_length": fields["hidden_size"],
        "feed_forward_length": fields["intermediate_size"],
        "attention.head_count": fields["num_attention_heads"],
    }


class Qwen(Pair):
    """Qwen 3.5 and its multi-token prediction (MTP) layer."""

    @cached_property
    def tiny(self) -> stacks.Tiny:
        """The same model with the head embedded."""
        (self.root / self.name).mkdir()
        if self.name == "qwen-moe-mtp":
            return stacks.Tiny(stacks.MIXTURE, self.root / self.name, {"num_experts": 2})
        return stacks.Tiny(stacks.DENSE, self.root / self.name, {})

    @property
    def model(self):
        return self.tiny.model

    def head_contents(self):
        """As from the converter's --mtp: all of the target's keys, and all tensors except those of its layers."""
        file = GGUFReader(self.tiny.gguf().gguf)
        keys = {name: field.contents() for name, field in file.fields.items() if not name.startswith("GGUF.")}
        dropped = re.compile(rf"blk\.(?!{self.model.config.num_hidden_layers}\.)")
        return keys, {each.name: np.array(each.data) for each in file.tensors if not dropped.match(each.name)}

    def draft_logits(self, ids):
        inner = self.model.model
        layer = MtpLayer(inner.config, type(inner.layers[-1]), type(inner.norm), len(inner.layers) - 1)
        names = {"fc": "eh_proj", "pre_fc_norm_embedding": "enorm", "pre_fc_norm_hidden": "hnorm"}
        names |= {"norm": "post_norm", "layers.0": "mtp_block"}
        start = re.compile(r"^mtp\.(layers\.0|\w+)")
        layer.load_state_dict({start.sub(lambda m: names[m[1]], name): value for name, value in self.tiny.head.items()})
        # transformers' generator starts at position 1. The engines follow llama.cpp, which gives position 0 zeros.
        states = torch.nn.functional.pad(inner(ids[:, :-1], use_cache=False).last_hidden_state, (0, 0, 1, 0))
        for _ in range(DRAFTS):
            length = ids.shape[1]
            rotary = inner.rotary_emb(states, torch.arange(length).expand(3, 1, -1))
            mask = torch.full((1, 1, length, length), -torch.inf).triu(1)
            state = layer(inner.embed_tokens(ids), states, rotary, mask, None, None)[:, -1:]
            states = torch.cat([states, state], 1)
            ids = torch.cat([ids, self.model.lm_head(state).argmax(-1)], 1)
        return self.model.lm_head(states[0, -DRAFTS:])


class DFlash(Pair):
    """Qwen 3 or 3.5 and a DFlash head, which transformers implements as Muse Glimmer's assistant."""

    speculation = "DFLASH"
    mask_token = 510

    @cached_property
    def model(self):
        return random_model(stacks.DENSE if self.name == "qwen35-dflash" else "qwen3", num_hidden_layers=4)

    @cached_property
    def assistant(self):
        fields = {"block_size": DRAFTS + 1, "mask_token_id": self.mask_token, "target_layer_ids": [0, 2]}
        config = transformers.MuseGlimmerAssistantConfig(**SHAPE, **fields, head_dim=64, layer_types=[FULL] * 2)
        # Every row has the same mask token, so only sharp attention makes the drafts vary.
        return _randomized(transformers.MuseGlimmerAssistantModel(config), 2)

    def head_contents(self):
        keys = _common_keys(SHAPE) | {
            "attention.head_count_kv": 2,
            "attention.key_length": 64,
            "attention.value_length": 64,
            "attention.layer_norm_rms_epsilon": 1e-5,
            "rope.freq_base": 5e5,
            "rope.dimension_sections": [32, 0, 0, 0] if self.name == "qwen35-dflash" else None,
            "block_size": DRAFTS + 1,
            "target_layers": [1, 3],  # GGUF numbers the layers' inputs, and config.json their outputs.
        }
        keys = prefixed("dflash", keys) | _tokenizer("qwen2") | {"tokenizer.ggml.mask_token_id": self.mask_token}
        special = {"encoder.fc": "fc.weight", "encoder.output_norm_enc": "enc.output_norm.weight"}
        return keys, _gguf_tensors(self.assistant, MODEL_ARCH.QWEN3, special)

    def draft_logits(self, ids):
        out = self.model(ids[:, :-1], output_hidden_states=True, use_cache=False)
        embedding = self.model.get_input_embeddings()
        generator = generators.DFlashTokenCandidateGenerator(self.assistant, embedding, self.model.lm_head, _GREEDY)
        inputs = {"position_ids": torch.arange(ids.shape[1])[None], "attention_mask": torch.ones_like(ids)}
        return generator.get_candidates(ids, inputs, out, False, 0)[1][0]


GEMMAS = tuple(_GEMMA_TARGETS)
QWENS = ("qwen-mtp", "qwen-moe-mtp")
DFLASHES = ("qwen3-dflash", "qwen35-dflash")


def pairs_in(root: Path) -> dict[str, Pair]:
    """Return every pair by name. Nothing is computed or written yet."""
    kinds = {Gemma: GEMMAS, Qwen: QWENS, DFlash: DFLASHES}
    return {name: kind(name, root) for kind, names in kinds.items() for name in names}

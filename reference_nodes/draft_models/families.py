"""Small models of popular families, to download when a target has no suitable draft model on this machine.

Sizes are taken from the published weights. A model's vocabulary is compared with the target's before its weights are
downloaded. Names are the official repositories, or open mirrors where those are gated.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from dsdpmodels._engine_selection import LLAMA_CPP, TORCH, is_installed


@dataclass(frozen=True, slots=True)
class Member:
    """A small model that drafts for larger models of its family."""

    name: str
    """ends in ``:q4`` if the built-in engine is known to support the model"""
    parameters: int
    gated: bool = False
    """whether Hugging Face requires accepting a license to download it"""
    gguf: str = ""
    """name of the GGUF version, for models that the built-in engine may not support"""
    same_words: bool = True
    """False if its vocabulary is not known to be the family's"""
    active: int = 0
    """active parameters per token; 0 means all"""

    def form(self, gguf: bool) -> str:
        """Return the model's name in the target's format (GGUF or not), unless only the other format can run here.

        Formats should match because their vocabularies can differ by a few tokens, which requires mapping them.
        """
        wanted = self.gguf and is_installed(LLAMA_CPP) and (gguf or not is_installed(TORCH))
        return self.gguf if wanted else self.name


@dataclass(frozen=True, slots=True)
class Family:
    names: re.Pattern[str]
    """pattern that matches the family's model names"""
    rows: frozenset[int]
    """embedding row counts, which suggest that a renamed model belongs to it"""
    members: tuple[Member, ...]
    """draft models, largest first"""


def _family(names: str, rows: tuple[int, ...], *members: Member) -> Family:
    return Family(re.compile(names, re.IGNORECASE), frozenset(rows), members)


_SMOLLM2 = Member("HuggingFaceTB/SmolLM2-360M-Instruct:q4", 361_821_120), Member("smollm2:q4", 134_515_008)
LARGER_FALLBACK = _SMOLLM2[0]
"""Drafts for a large target of any family, with mapped tokens."""
_QWEN3 = Member("Qwen/Qwen3-0.6B:q4", 596_049_920)
_GEMMA3 = Member("unsloth/gemma-3-270m-it", 268_098_176, gguf="unsloth/gemma-3-270m-it-GGUF:Q4_K_M")
_LFM2 = Member("LiquidAI/LFM2.5-350M", 354_483_968, gguf="LiquidAI/LFM2.5-350M-GGUF:Q4_K_M")

# Each entry has a name pattern, the family's vocabulary sizes, and its draft models with their parameter counts.
FAMILIES = (
    _family(r"smolvlm", (49280,), Member("HuggingFaceTB/SmolVLM-256M-Instruct:q4", 162_974_016)),
    _family(r"smollm2", (49152,), *_SMOLLM2),
    _family(r"smollm3", (), *(replace(member, same_words=False) for member in _SMOLLM2)),
    _family(r"deepseek-r1-distill-qwen", (), Member("deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B:q4", 1_777_088_000)),
    _family(r"llama-?3", (128256,), Member("unsloth/Llama-3.2-1B-Instruct:q4", 1_235_814_400)),
    _family(r"qwen-?2\.5-coder", (), Member("Qwen/Qwen2.5-Coder-0.5B-Instruct:q4", 494_032_768)),
    _family(r"qwen-?2\.5", (152064,), Member("Qwen/Qwen2.5-0.5B-Instruct:q4", 494_032_768)),
    _family(r"qwen-?3(?![.\d])", (151936,), _QWEN3),
    _family(
        r"qwen-?3\.[5-8]", (248320,),
        Member("Qwen/Qwen3.5-0.8B:q4", 873_438_784, gguf="unsloth/Qwen3.5-0.8B-GGUF:Q4_K_M"),
    ),
    _family(r"gemma-?3(?!n)", (262144, 262208), _GEMMA3),
    _family(
        r"gemma-?4", (),
        Member("google/gemma-4-E2B-it", 5_123_178_051, gguf="unsloth/gemma-4-E2B-it-GGUF:Q4_K_M", active=2_300_000_000),
        replace(_GEMMA3, same_words=False),
    ),
    _family(
        r"(mistral|magistral)-small|devstral|ministral-3", (131072,),
        Member(
            "alamios/Mistral-Small-3.1-DRAFT-0.5B", 593_000_000,
            gguf="bartowski/alamios_Mistral-Small-3.1-DRAFT-0.5B-GGUF:Q4_K_M",
        ),
    ),
    _family(r"lfm2\.5-(8b|2\.6b)", (), replace(_LFM2, same_words=False)),  # these have a larger vocabulary
    _family(r"lfm2", (), _LFM2),
    _family(
        r"granite-?3", (49155, 49159),
        Member("ibm-granite/granite-3.1-1b-a400m-instruct:q4", 1_334_628_352, active=428_658_688),
    ),
    _family(
        r"granite-?4", (),
        Member("ibm-granite/granite-4.0-350m", 352_379_904, gguf="ibm-granite/granite-4.0-350m-GGUF:Q4_K_M"),
    ),
    # No small model shares a vocabulary with any of these.
    _family(r"nemotron-3|gpt-oss|glm-4\.7|glimmer|laguna|inkling", (), replace(_QWEN3, same_words=False)),
)  # fmt: skip


def family_of(name: str, rows: int = 0) -> Family | None:
    """Find a model's family by its name, or else by its number of embedding rows (0 if unknown).

    A row count says too little about the vocabulary, so no member of a family found that way has ``same_words``.
    """
    for family in FAMILIES:
        if family.names.search(name):
            return family
    for family in FAMILIES:
        if rows in family.rows:
            return replace(family, members=tuple(replace(member, same_words=False) for member in family.members))
    return None

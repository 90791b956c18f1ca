"""List candidate draft models for a target: local models, small models of its family, and universal fallbacks.

Models are compared by their Hugging Face names, so that one with a local alias is listed only once.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from dsdpmodels.files.models_store import Q4, locate
from dsdpmodels.files.models_store import meant as match_model_name
from reference_nodes.draft_models.estimates import MEASURED_ACCEPTANCE, acceptance, estimate
from reference_nodes.draft_models.families import LARGER_FALLBACK, family_of
from reference_nodes.draft_models.local_files import (
    canonical_name,
    embedding_rows,
    is_here,
    is_hub_name,
    judged,
    models_sharing_vocabulary,
    text_of,
)
from reference_nodes.draft_models.sizes import FOUR_BITS, FP16_BITS, Size, size_of
from reference_nodes.draft_models.vocabularies import Match, compare, fetch_tokenizer

FALLBACK_MODEL = f"smollm2{Q4}"
"""Fallback draft model for any target with a tokenizer. If the vocabularies differ, its tokens are mapped."""
NGRAM_DRAFTERS = ("ngram", "ngram:3-1")
"""N-gram lookup drafters, which have no weights and work with any vocabulary."""
MAX_SIZE_RATIO = 0.5
"""Maximum bytes that a draft model reads per token, as a fraction of the target's."""
MAX_SELF_DRAFT_PARAMETERS = 500_000_000
"""Largest target, in parameters, for which a 4-bit copy of itself is worth the time to quantize."""
MIN_LARGE_PARAMETERS = 5_000_000_000
"""Active parameters from which a target is large: a draft model then adds little to its download and startup."""
_GGUF = re.compile(r"gguf|^ollama:|[-._](i?q\d|mxfp4)", re.IGNORECASE)
"""Recognizes a GGUF model by its name when the file has not been downloaded."""


@dataclass(frozen=True, slots=True)
class Candidate:
    name: str
    """value for ``--draft-model``"""
    size: Size | None = None
    """None if the model has no weights"""
    fetched: bool = True
    """whether the model is already on this machine"""
    same_words: bool = True
    """whether it has the target's vocabulary, as far as is known before downloading it"""
    gated: bool = False
    """whether Hugging Face requires accepting a license to download it"""
    expected: float = 1.0
    """estimated speedup when it drafts on a separate machine"""
    shared: float = 1.0
    """estimated speedup when it drafts on the target's machine"""
    acceptance: float = 0.0
    """expected acceptance rate of its first choice; 0 if unknown"""
    related: bool = True
    """whether it has the target's vocabulary, or is of its family and has nearly that vocabulary"""


def is_large(target: str) -> bool:
    """Return whether a target has :data:`MIN_LARGE_PARAMETERS`. Does not use the network."""
    size = size_of(target)
    return size is not None and size.active >= MIN_LARGE_PARAMETERS


def candidates(target: str, served: str = "", rows: Sequence[float] = ()) -> list[Candidate]:
    """Return the candidate draft models for ``target``, most promising first. Does not use the network.

    :param target: any value of ``--model``, downloaded or not.
    :param served: the real target's name, if ``target`` only supplies its vocabulary.
    :param rows: measured relative times of the target's passes with 0, 1, 2, ... draft tokens; empty if unknown.

    Models with (nearly) the target's vocabulary come first, then the others (including :data:`FALLBACK_MODEL`),
    then :data:`NGRAM_DRAFTERS`. Each group is sorted by estimated speedup.
    """
    base, _, options = target.partition(":")
    if base.partition("@")[0] == "tm-1":  # the deterministic test model
        return [Candidate(name) for name in _test_model_drafters(options)]
    size, target_files = size_of(served or target), text_of(target)  # maybe only the tokenizer and configuration
    found: dict[str, Candidate] = {}

    def add(name: str, draft_size: Size | None, match: Match = Match.EQUAL, claimed: bool = True, **more: bool) -> None:
        """Add a model of size ``draft_size``, unless it is already listed or too large to speed up the target.

        ``claimed``: whether the names suggest that it has the target's vocabulary.
        """
        itself = canonical_name(name) == canonical_name(served or target)
        if (
            draft_size is None
            or canonical_name(name) in map(canonical_name, found)
            or not _small(draft_size, size, itself)
        ):
            return
        same_vocabulary = match is Match.EQUAL or (claimed and match is Match.UNKNOWN)
        related = same_vocabulary or (claimed and match is Match.SIMILAR)
        candidate = Candidate(name, draft_size, same_words=same_vocabulary, related=related, **more)
        rate = acceptance(draft_size, size, same_words=related, itself=itself)
        found[name] = _with_estimates(
            candidate, size, MEASURED_ACCEPTANCE.get((canonical_name(served or target), name), rate), rows
        )

    # The target's own 4-bit copy can draft for it, if the built-in engine can quantize it.
    if not options and served in ("", target) and target_files is not None and judged(target_files).kind == "llama":
        add(target + Q4, size_of(target + Q4), fetched=is_here(target))
    for name in map(as_drafter, models_sharing_vocabulary(target_files)):
        add(name, size_of(name))
    gguf = (target_files is not None and target_files.gguf is not None) or bool(_GGUF.search(served or target))
    family = family_of(served or target, embedding_rows(target_files))
    for member in () if family is None else family.members:
        name = as_drafter(member.form(gguf))
        bits = FOUR_BITS if name.endswith(Q4) or name == member.gguf else FP16_BITS
        draft_size = Size(member.parameters, member.active or member.parameters, bits)
        if match_model_name(name, found) is None:  # a local GGUF model is listed under its file name
            draft_size = (size_of(name) if is_here(name) else None) or draft_size
            add(
                name,
                draft_size,
                compare(name, target_files),
                member.same_words,
                fetched=is_here(name),
                gated=member.gated,
            )
    if target_files is not None or is_hub_name(target):
        fallbacks = {FALLBACK_MODEL: size_of(FALLBACK_MODEL)}
        if is_large(served or target):
            fallbacks[LARGER_FALLBACK.name] = Size(LARGER_FALLBACK.parameters, LARGER_FALLBACK.parameters, FOUR_BITS)
        for name, fallback_size in fallbacks.items():
            add(name, fallback_size, compare(name, target_files), claimed=False, fetched=is_here(name))
    ranked = sorted(found.values(), key=lambda each: (not each.related, -each.expected))
    rate = acceptance(None, size, same_words=True)
    return [*ranked, *(_with_estimates(Candidate(name), size, rate, rows) for name in NGRAM_DRAFTERS)]


def fetch_tokenizers(target: str, served: str = "") -> None:
    """Download the tokenizers that :func:`candidates` lacks to compare vocabularies, without any weights."""
    if text_of(target) is not None:
        for each in candidates(target, served):
            if not each.fetched:
                fetch_tokenizer(each.name)


def _with_estimates(candidate: Candidate, target: Size | None, rate: float, rows: Sequence[float]) -> Candidate:
    """Return ``candidate`` with its speedups estimated from the acceptance rate ``rate``."""
    apart, together = (
        estimate(candidate.size, target, rate, same_words=candidate.same_words, shared=shared, rows=rows)
        for shared in (False, True)
    )
    return replace(candidate, expected=apart, shared=together, acceptance=rate)


def _small(draft: Size, target: Size | None, itself: bool) -> bool:
    if target is None or not target.read:
        return not itself
    return draft.read <= MAX_SIZE_RATIO * target.read and (not itself or target.parameters <= MAX_SELF_DRAFT_PARAMETERS)


def _test_model_drafters(options: str) -> list[str]:
    """Return TM-1 drafters that agree with the target 80%, 60% and 0% of the time (a=65536 means always)."""
    given = ",".join(part for part in options.partition("@")[0].split(",") if part[:2] in ("v=", "s=", "e="))
    lead = f"{given}," if given else ""
    return [f"tm-1:{lead}a=52429,d=1", f"tm-1:{lead}a=39322,d=2", f"tm-1:{lead}a=0,d=3"]


def as_drafter(name: str) -> str:
    """Return the name of the model's fastest form for drafting: ``:q4`` if the built-in engine can quantize it."""
    size = None if name.endswith(Q4) else size_of(name)
    if size is None or size.bits < (FOUR_BITS + FP16_BITS) / 2 or not is_here(name):
        return name
    return name + Q4 if locate(name).kind == "llama" else name

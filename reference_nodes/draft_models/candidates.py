"""Which models might draft for a target: those on this machine, small relatives of it, and what suits everything."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from dsdpmodels.files.models_store import Q4, locate, meant
from reference_nodes.draft_models.estimates import AGREEMENT, acceptance, estimate
from reference_nodes.draft_models.families import family_of
from reference_nodes.draft_models.here import is_here, is_of_the_hub, judged, published, relatives, rows_of, text_of
from reference_nodes.draft_models.sizes import FOUR_BITS, HALF, Size, size_of

ANY = f"smollm2{Q4}"
"""Drafts for every target that has a tokenizer: where the vocabulary is another one, by way of text."""
REPEATS = ("ngram", "ngram:3-1")
"""They have no weights, and suit any vocabulary."""
SMALL = 0.5
"""Share of a target's bytes a token from which on a model is too large to draft for it."""
COPIED = 500_000_000
"""Parameters up to which a model's own four-bit copy is worth the time that it takes to make."""
_GGUF = re.compile(r"gguf|^ollama:|[-._](i?q\d|mxfp4)", re.IGNORECASE)
"""In the name of a GGUF file that is not here."""


@dataclass(frozen=True, slots=True)
class Candidate:
    name: str
    """what ``--draft-model`` takes"""
    size: Size | None = None
    """None: it has no weights"""
    fetched: bool = True
    """it is on this machine"""
    same_words: bool = True
    """its vocabulary is the target's, as far as one can tell before it is here"""
    gated: bool = False
    """the hub gives it to those alone who agreed to its licence"""
    expected: float = 1.0
    """speed-up by it on a machine of its own: an estimate"""
    shared: float = 1.0
    """the same on the target's own machine"""
    acceptance: float = 0.0
    """share of the target's tokens that it is expected to propose first; 0 if unknown"""


def candidates(target: str, served: str = "") -> list[Candidate]:
    """For whatever ``--model`` takes, fetched or not, in the order in which they are worth trying. Asks nobody.

    :param served: the name of the target, where ``target`` only has its vocabulary.

    First those of the target's vocabulary, then those by way of text, :data:`ANY` among them, then :data:`REPEATS`;
    among equals the one that is likely to bring the most.
    """
    base, _, options = target.partition(":")
    if base.partition("@")[0] == "tm-1":
        return [Candidate(name) for name in _tm1(options)]
    size, text = size_of(served or target), text_of(target)
    found: dict[str, Candidate] = {}

    def add(name: str, its: Size | None, **more: bool) -> None:
        itself = published(name) == published(served or target)
        if its is None or published(name) in map(published, found) or not _small(its, size, itself):
            return
        candidate = Candidate(name, its, **more)
        right = acceptance(its, size, same_words=candidate.same_words, itself=itself)
        found[name] = _reckoned(candidate, size, AGREEMENT.get((published(served or target), name), right))

    if not options and served in ("", target) and text is not None and judged(text).kind == "llama":
        add(target + Q4, size_of(target + Q4), fetched=is_here(target))
    for name in map(as_drafter, relatives(text)):
        add(name, size_of(name))
    gguf = (text is not None and text.gguf is not None) or bool(_GGUF.search(served or target))
    family = family_of(served or target, rows_of(text))
    for member in () if family is None else family.members:
        name = as_drafter(member.form(gguf))
        bits = FOUR_BITS if name.endswith(Q4) or name == member.gguf else HALF
        its = Size(member.parameters, member.active or member.parameters, bits)
        if meant(name, found) is None:  # a GGUF file that is here goes by the name of its file
            its = (size_of(name) if is_here(name) else None) or its
            add(name, its, fetched=is_here(name), gated=member.gated, same_words=member.same_words)
    if text is not None or is_of_the_hub(target):
        add(ANY, size_of(ANY), fetched=is_here(ANY), same_words=False)
    ranked = sorted(found.values(), key=lambda each: (not each.same_words, -each.expected))
    right = acceptance(None, size, same_words=True)
    return [*ranked, *(_reckoned(Candidate(name), size, right) for name in REPEATS)]


def _reckoned(candidate: Candidate, target: Size | None, right: float) -> Candidate:
    """With what it is likely to bring, if it is right so often."""
    apart, together = (
        estimate(candidate.size, target, right, same_words=candidate.same_words, shared=shared)
        for shared in (False, True)
    )
    return replace(candidate, expected=apart, shared=together, acceptance=right)


def _small(draft: Size, target: Size | None, itself: bool) -> bool:
    if target is None or not target.read:
        return not itself
    return draft.read <= SMALL * target.read and (not itself or target.parameters <= COPIED)


def _tm1(options: str) -> list[str]:
    """The test model's own drafters: right 80 %, 60 % and none of the time; 65536 would be certain agreement."""
    given = ",".join(part for part in options.partition("@")[0].split(",") if part[:2] in ("v=", "s=", "e="))
    lead = f"{given}," if given else ""
    return [f"tm-1:{lead}a=52429,d=1", f"tm-1:{lead}a=39322,d=2", f"tm-1:{lead}a=0,d=3"]


def as_drafter(name: str) -> str:
    """The form in which a model drafts fastest: four bits, where the own engine makes them of more."""
    size = None if name.endswith(Q4) else size_of(name)
    if size is None or size.bits < (FOUR_BITS + HALF) / 2 or not is_here(name):
        return name
    return name + Q4 if locate(name).kind == "llama" else name

"""How a target is cut into parts, and whose layers are of it (SPEC.md, LY-1 and LY-9)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from dsdproto.policy.splitting import Holding, usable
from dsdproto.registry import DIGEST_BYTES, MAX_VOCABULARY, Role
from dsdproto.wire.messages import ModelOffer


@dataclass(frozen=True, slots=True)
class Layout:
    """How a target is cut."""

    parts: tuple[tuple[int, int], ...]
    """first layer and the one behind the last, of each part but the head's"""
    digests: tuple[bytes, ...]
    """of all layers, the head's included"""
    slots: int
    """positions that every machine has memory for, and whoever may take over from it"""
    max_context: int
    """positions that every machine takes in a row, drafts included: a verifier offers less"""


def digests_of(offer: ModelOffer) -> dict[int, bytes]:
    """By layer."""
    digests, first = offer.digests or b"", (offer.layers or (0, 0))[0]
    return {first + at // DIGEST_BYTES: digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)}


def fits(own: ModelOffer, offer: ModelOffer, layout: Layout | None) -> bool:
    """Whether layers that somebody offers are of the target that the head has ``own`` layers of, as far as is known."""
    if offer.role != Role.STAGE or offer.layers is None or of_other_files(own, offer):
        return False
    if (offer.name, offer.vocabulary_digest, offer.profile_text) != (
        own.name,
        own.vocabulary_digest,
        own.profile_text,
    ):
        return False
    known = digests_of(own)
    if layout is not None:
        known = dict(enumerate(layout.digests))
        if (offer.slots or MAX_VOCABULARY) < layout.slots or offer.max_context < layout.max_context:
            return False
    return all(known.get(layer, digest) == digest for layer, digest in digests_of(offer).items())


def unlike(own: ModelOffer, offer: ModelOffer) -> bool:
    """Whether somebody offers layers of a target by this name that are computed in another way."""
    return (offer.role, offer.name) == (Role.STAGE, own.name) and offer.profile_text != own.profile_text


def of_other_files(own: ModelOffer, offer: ModelOffer) -> bool:
    """Whether somebody offers layers of another model by this name, such as another revision.

    A head cannot tell from the digests of layers that it lacks. So with its layers a node names all the weights, in
    ``profile``; one that does not is believed. The configuration is the line ``config=`` of ``profile_text``.
    """
    if (offer.role, offer.name) != (Role.STAGE, own.name):
        return False
    lines = set((own.profile_text or "").splitlines()) ^ set((offer.profile_text or "").splitlines())
    return (
        (None not in (own.profile, offer.profile) and offer.profile != own.profile)
        or offer.vocabulary_digest != own.vocabulary_digest
        or (bool(lines) and all(line.startswith("config=") for line in lines))
    )


def about_other_files(name: str, machines: Sequence[str]) -> str:
    """For people: what to do about machines whose offers are :func:`of_other_files`."""
    remove = f"run `dsdp models --remove {name.removesuffix(':q4')}` on each machine with older files"
    advice = remove if "/" in name else "give all machines the same files"  # ORG/NAME is fetched anew
    return f"{' and '.join(machines)} has another revision of it than its head: {advice}, then start them again"


def cut(own: ModelOffer, found: Iterable[tuple[Holding, ModelOffer]]) -> Layout:
    """The layout of a target whose other layers these machines compute, in their order."""
    digests, parts = digests_of(own), []
    slots, context = own.slots or MAX_VOCABULARY, own.max_context
    for holding, offer in found:
        theirs = digests_of(offer)
        digests |= {layer: theirs.get(layer, b"") for layer in range(holding.first, holding.last)}
        slots, context = min(slots, usable(offer.slots or MAX_VOCABULARY)), min(context, offer.max_context)
        parts.append((holding.first, holding.last))
    return Layout(tuple(parts), tuple([digests[layer] for layer in sorted(digests)]), slots, context)

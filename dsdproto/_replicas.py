"""Recognize replicas: targets that run the same weights, on any engine or device (spec/replicas.md).

An offer identifies its weights twice. Its ``source`` is the same for every engine, but is optional. The
``weights`` line of its profile text depends on the engine. Offers that share either id are replicas.
"""

from __future__ import annotations

from collections.abc import Iterable

from dsdproto.wire.messages import ModelOffer


def weights_in_text(profile_text: str) -> str:
    """Return the ``weights`` of a profile text (clause S-16), or an empty string if it names none."""
    first = profile_text.partition("\n")[0]
    return first.removeprefix("weights=") if first.startswith("weights=") and first != "weights=none" else ""


def weights_of(offer: ModelOffer) -> str:
    """Return the engine's id for a target's weights (clause S-16), or an empty string if its offer has none."""
    return weights_in_text(offer.profile_text or "") or (offer.profile or b"").hex()


def weight_ids(offer: ModelOffer) -> frozenset[str]:
    """Return the ids of a target's weights. Offers without any share the empty string."""
    return frozenset(filter(None, (weights_of(offer), (offer.source or b"").hex()))) or frozenset({""})


def replica_ids(offer: ModelOffer, others: Iterable[ModelOffer]) -> frozenset[str]:
    """Return the ids of ``offer`` and of its replicas among ``others``, directly or through further replicas."""
    found = weight_ids(offer)
    candidates = dict.fromkeys([weight_ids(each) for each in others if each.name == offer.name])
    while linked := [ids for ids in candidates if ids & found and not ids <= found]:
        found = found.union(*linked)
    return found


def shared_profile_text(source: bytes) -> str:
    """Return the profile text of a stream that any replica may generate (clause RP-3)."""
    promise = "promise=same tokens in practice, not bit-identical"
    return f"weights={source.hex()}\ndtype=any\nkernels=any\nthreads=any\n{promise}\n"

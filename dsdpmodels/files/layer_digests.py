"""Per-layer digests of a model's weights. A machine with only some layers can identify those, and the machines of a
split model can together compute the digest of the whole model.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from dsdpmodels.cores import usual_threads

from ._digest_cache import DigestEntry
from ._gguf.blocks import Matrix
from .hf_files import LARGE, weights_digest
from .layer_names import LAYER

NON_LAYER_KEY = ""
"""The key for all tensors that belong to no layer."""

LEGACY_DIGESTS = {
    # smollm2, then SmolLM2-135M-Instruct, -360M-Instruct and -1.7B-Instruct as the hub has them
    "b9cc62ac52cd8b669f8db4db9fa23eed849cb4677bb76a513b1be142ad97cfda": (
        "f3305f0aaef8dbdaa05c2b85dcf4be88c878db2811be41caec783f5c148bd090"
    ),
    "57a313a225ac91ca8bb4bcefb6247fab3fc89d6f9a29d66fd8faa5978c963314": (
        "68cac09f5fb2380fd454e8e391dbe70655352918089201a6f21131c48cc848c2"
    ),
    "cbf09d1a4d5e5ddcc8718e62b65184eccc6f03be74fd4fd719d92690307ca563": (
        "a10e96b7d6e04b1a50e412e7241bc7c8879207dabfaf4cc909883369c5e9bf2a"
    ),
    "c4c820711f1ed48f56c82d741eed24711a1ef58ebc055dc81882bfad5a2b0a45": (
        "28b63138ef219ac369e6a07a24d7689ae06114826366a4fe4d4b94ecd97927f4"
    ),
}
"""The digests that stored receipts have for the bundled models, keyed by the result of :func:`combine_digests`."""


def layer_digests(
    weights: Mapping[str, Matrix], part: Sequence[int], seen: DigestEntry | None = None
) -> dict[str, str]:
    """Return the hex SHA-256 of each layer in `part` by layer number, plus `NON_LAYER_KEY` if `part` includes layer 0.

    For large files, the digests are cached in `seen`.
    """
    known = _load_cached(seen)
    missing = [str(layer) for layer in part if str(layer) not in known]
    if 0 in part and NON_LAYER_KEY not in known:
        missing.append(NON_LAYER_KEY)
    if missing:
        tensors: dict[str, dict[str, Matrix]] = {layer: {} for layer in missing}
        for name, tensor in weights.items():
            found = LAYER.fullmatch(name)
            layer, short = (NON_LAYER_KEY, name) if found is None else (str(int(found[1])), found[2])
            if layer in tensors:
                tensors[layer][short] = tensor
        with ThreadPoolExecutor(usual_threads(), "dsdp-hashing") as pool:
            known |= zip(tensors, pool.map(weights_digest, tensors.values()))
        if seen is not None and seen.size >= LARGE:
            seen.keep(json.dumps(known))
    return known


def combine_digests(digests: Mapping[str, str], part: range) -> str:
    """Combine the digests of consecutive layers into one hex digest. A range from 0 includes `NON_LAYER_KEY`."""
    found = hashlib.sha256()
    for layer in ([NON_LAYER_KEY] if part.start == 0 else []) + [str(layer) for layer in part]:
        found.update(bytes.fromhex(digests[layer]))
    return LEGACY_DIGESTS.get(found.hexdigest(), found.hexdigest())


def _load_cached(cache: DigestEntry | None) -> dict[str, str]:
    text = "" if cache is None else cache.recall()
    return dict(json.loads(text)) if text else {}

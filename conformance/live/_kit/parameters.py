"""The features and contracts with which cases request further parameters (section 11.7)."""

from __future__ import annotations

from typing import Any

from dsdproto.registry import Feature
from dsdproto.wire.parameters import Parameters, encode_parameters

PARAMETER_FEATURES = (1, 3, 5, int(Feature.FOLLOWERS), int(Feature.PARAMETERS))
"""1, 3 and 5 are TREES, SCORES and ORIGINS."""
STOPS = (0, 6)
LOGPROB_FEATURES = (*PARAMETER_FEATURES, int(Feature.LOGPROBS))


def contract_with(parameters: Parameters | bytes, **more: Any) -> dict[str, Any]:
    """Return the contract fields that request these parameters."""
    data = parameters if isinstance(parameters, bytes) else encode_parameters(parameters)
    return {"parameters": data, "stop_tokens": STOPS, **more}

"""Default sampling for interactive chats."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from dsdpmodels.files._generation_config import read_sampling
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.sampling.parameters import SamplingParameters
from reference_nodes.text.request import Request

REPEAT_WINDOW = 64
"""Number of recent tokens that the penalty covers, as for the HTTP field ``repeat_penalty``."""


@dataclass(frozen=True, slots=True)
class ChatSampling:
    """Sampling settings, named as in HTTP requests. The defaults leave the model's distribution unchanged."""

    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0
    min_p: float = 0.0
    repeat_penalty: float = 1.0

    def apply(self, request: Request) -> Request:
        """Return the request with these settings in place of its own."""
        return replace(
            request,
            sampling=SamplingParameters.from_floats(self.temperature, self.top_k, self.top_p),
            parameters=parameters_from_floats(repetition=self.repeat_penalty, window=REPEAT_WINDOW, min_p=self.min_p),
        )


FALLBACK = ChatSampling(temperature=0.7, top_k=40, top_p=0.9, repeat_penalty=1.1)
"""For models that recommend nothing. With greedy decoding, small models often loop."""


def chat_sampling(directory: Path | None) -> ChatSampling:
    """Return the recommended settings of the model in ``directory``, or else :data:`FALLBACK`."""
    found = read_sampling(directory) if directory else {}
    # Publishers omit neutral values, so a recommendation is complete unless it has only a penalty.
    base = ChatSampling() if found.keys() - {"repetition_penalty"} else FALLBACK
    return ChatSampling(
        temperature=found.get("temperature", base.temperature),
        top_k=int(found.get("top_k", base.top_k)),
        top_p=found.get("top_p", base.top_p),
        min_p=found.get("min_p", base.min_p),
        repeat_penalty=found.get("repetition_penalty", base.repeat_penalty),
    )

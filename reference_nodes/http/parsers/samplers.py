"""llama-server's ``samplers``, the list of the samplers that apply. No I/O."""

from __future__ import annotations

from reference_nodes.http.base.errors import invalid
from reference_nodes.http.parsers.fields import Fields, checked
from reference_nodes.http.parsers.penalties import REPETITION, WINDOW

SAMPLERS = {
    "penalties": ("frequency_penalty", "presence_penalty", *REPETITION, *WINDOW),
    "top_k": ("top_k",),
    "top_p": ("top_p",),
    "min_p": ("min_p",),
    "temperature": ("temperature",),
}
"""The fields of each sampler. The others do nothing without a field that is rejected."""
ORDER = ("penalties", "top_k", "top_p", "min_p")
ALIASES = {
    "e": "penalties", "k": "top_k", "p": "top_p", "m": "min_p", "t": "temperature", "i": "infill",
    "top-k": "top_k", "top-p": "top_p", "nucleus": "top_p", "min-p": "min_p", "temp": "temperature",
}  # fmt: skip


def apply_samplers(fields: Fields) -> list[str]:
    """Consume ``samplers`` and the fields of the samplers that it omits, and return their names. Raises ApiError."""
    given = fields.take_if("samplers", str) or fields.take("samplers", list)
    if not given:
        return []
    listed = [ALIASES.get(checked(name, str, "samplers"), name) for name in given]
    if [name for name in listed if name in ORDER] != [name for name in ORDER if name in listed]:
        raise invalid("samplers", f"must keep the order {', '.join(ORDER)}.", "unsupported_value")
    if "infill" in listed:
        # llama.vim and llama.vscode always send this one. It prefers likely tokens, so the temperature stands in.
        fields.report("samplers:infill")
        listed.append("temperature")
    omitted = [name for sampler, names in SAMPLERS.items() if sampler not in listed for name in names]
    fields.discard(*omitted)
    return omitted

"""Replace ``item_reference`` and ``previous_response_id`` in a request body by what they name. No I/O.

The result is a body again, so it passes the same limits and parser as a conversation that a client sends in full. In
it, ``previous_response_id`` holds the earlier items. That leaves the indices of ``input`` intact for error messages.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from reference_nodes.http.apis.openai_responses.store import Entry
from reference_nodes.http.base.asgi import compact
from reference_nodes.http.base.errors import ApiError, invalid
from reference_nodes.http.parsers.fields import Fields, parse_json

PREVIOUS = "previous_response_id"
MAY_REFER = re.compile(rb'"(?:item_reference"|previous_response_id"|id"\s*:\s*"(?:msg|rs|fc)_)')
"""Saves parsing most other bodies twice."""


class References(NamedTuple):
    ids: dict[str, str]
    """By field path."""
    cache_salt: str | None


def is_reference(item: object) -> bool:
    """Return whether an input item is a reference. Its ``type`` is optional."""
    if not isinstance(item, dict):
        return False
    return item.get("type") == "item_reference" or (item.get("type") is None and item.keys() - {"type"} == {"id"})


def not_stored(param: str) -> ApiError:
    """Return the error for a reference that cannot be resolved."""
    text = (
        "refers to output that this node does not have. It keeps recent responses in memory, within limits of time and "
        "size. Send the conversation itself, as SDKs do with `store: false`."
    )
    return invalid(param, text, "previous_response_not_found" if param == PREVIOUS else "item_not_found")


def find_references(body: bytes) -> References:
    """Raises :class:`ApiError` for a malformed body."""
    fields = Fields(parse_json(body) if MAY_REFER.search(body) else {})
    ids = {PREVIOUS: fields.need(PREVIOUS, str)} if fields.left.get(PREVIOUS) else {}
    for index, item in enumerate(fields.take_if("input", list) or ()):
        if is_reference(item):
            ids[f"input[{index}]"] = Fields(item, f"input[{index}]").need("id", str)
    return References(ids, fields.take("cache_salt", str))


def resolve(body: bytes, entries: Mapping[str, Entry]) -> bytes:
    """Return the body with the entry for each path that :func:`find_references` found."""
    document = json.loads(body)
    for index in range(len(document["input"]) if isinstance(document.get("input"), list) else 0):
        if entry := entries.get(f"input[{index}]"):
            (document["input"][index],) = json.loads(entry.output)
    if entry := entries.get(PREVIOUS):
        del document[PREVIOUS]  # It goes first, so that the turns of a chat have a common prefix in the store.
        document = {PREVIOUS: [*_conversation(json.loads(entry.request)), *json.loads(entry.output)], **document}
    return compact(document)


def _conversation(request: Mapping[str, Any]) -> list[object]:
    """As in OpenAI's API, a later request inherits neither ``instructions`` nor ``tools``."""
    given = request.get("input")
    own = [{"role": "user", "content": given}] if isinstance(given, str) else given or []
    return [*(request.get(PREVIOUS) or ()), *own]

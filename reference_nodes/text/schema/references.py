"""Normalize a schema's ``$ref``s that point outside its definitions, as OpenAPI's do. No I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote

from dsdpmodels.files._json_pointer import resolve
from reference_nodes.text.schema.keywords import escaped, schemas_in

STANDARD_REF = re.compile(r"#(/(\$defs|definitions)/[^/]*)?")


def hoist_references(schema: Mapping[str, Any], max_chars: int) -> dict[str, Any] | None:
    """Return a copy with all such references' targets in ``$defs``, or None if they exceed ``max_chars`` characters.

    Otherwise a schema under an unknown keyword would never be checked, and one inside another could be rewritten.
    """
    result, hoisted = json.loads(json.dumps(schema)), dict[str, Any]()
    stack = [result]
    while stack:
        for _, part in schemas_in(stack.pop()):
            reference = part.get("$ref")
            target = resolve(reference, schema)
            if (
                not isinstance(reference, str)
                or not isinstance(target, Mapping | bool)
                or STANDARD_REF.fullmatch(reference)
            ):
                continue
            name = unquote(reference)
            if name not in hoisted:
                text = json.dumps(target)
                if (max_chars := max_chars - len(text)) < 0:
                    return None
                hoisted[name] = json.loads(text)
                stack.append(hoisted[name])
            part["$ref"] = f"#/$defs/{quote(escaped(name))}"
    if hoisted:
        known = result.get("$defs")
        result["$defs"] = {**(known if isinstance(known, dict) else {}), **hoisted}
    return result

"""Check ``oneOf``: grammar engines treat it as ``anyOf``, so it is rejected unless the two are equivalent. No I/O.

They are equivalent if no output can match two options. That holds if a discriminator property tells the
options apart, or if `Exclusion` can prove it within its budget of steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dsdpmodels.files._json_pointer import resolve
from reference_nodes.text.schema.exclusive import VALUES_PER_STEP, Exclusion, tag_of
from reference_nodes.text.schema.keywords import schemas_in


def make_exclusive(asked: dict[str, Any], given: Mapping[str, Any]) -> str:
    """Ensure that output matches exactly one option of each ``oneOf``. Return an error message, or "" on success.

    :param asked: the schema that will constrain the output: ``given``, or stricter. It is modified in place: options
        with a discriminator property become objects that require it, since output could otherwise match any of them.
    """
    exclusion = Exclusion()
    for path, schema in list(schemas_in(asked)):
        options = schema.get("oneOf")
        if not isinstance(options, list):
            continue
        resolved = [_dereference(option, asked) for option in options]
        discriminator = tag_of(resolved) if exclusion.spend(sum(map(_size, resolved))) else None
        if discriminator is not None:
            for option in resolved:
                option["type"] = "object"
                if discriminator not in option.setdefault("required", []):
                    option["required"] = [*option["required"], discriminator]
            continue
        original = resolve(path, given)["oneOf"]
        overlapping = exclusion.overlap(
            [(option, asked) for option in options], [(option, given) for option in original]
        )
        if overlapping is not None:
            return (
                f"a response might match schemas {overlapping[0]} and {overlapping[1]} of `oneOf` at once "
                f"(at {path}). Write `anyOf`, or give each a required property with a `const` of its own"
            )
    return ""


def _dereference(option: Any, document: Any) -> Any:
    """Resolve a schema that is only a ``$ref``; return any other unchanged."""
    return resolve(option["$ref"], document) if isinstance(option, dict) and option.keys() == {"$ref"} else option


def _size(option: Any) -> int:
    """Return the steps that it takes to search an option for a discriminator."""
    properties = option.get("properties", {}) if isinstance(option, dict) else {}
    num_values = sum(len(inner.get("enum", ())) for inner in properties.values() if isinstance(inner, dict))
    return 1 + (len(properties) + num_values) // VALUES_PER_STEP

"""``oneOf``, which engines take for ``anyOf``: it has to mean the same, or is refused. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from reference_nodes.text.exclusive import WORDS, Exclusion, tag_of
from reference_nodes.text.keywords import resolve, schemas_in


def part_options(asked: dict[str, Any], given: Mapping[str, Any]) -> str:
    """See to it that an answer fits one schema of each ``oneOf`` only. What is wrong, in a sentence; empty: nothing.

    :param asked: what answers will be held to: ``given``, or closer. Objects that differ in the words of one property
        get it among those that are ``required``, and can be nothing but objects: else an answer could fit any of them.
    """
    exclusion = Exclusion()
    for place, schema in list(schemas_in(asked)):
        options = schema.get("oneOf")
        if not isinstance(options, list):
            continue
        whole = [_whole(option, asked) for option in options]
        tag = tag_of(whole) if exclusion.spend(sum(map(_size, whole))) else None
        if tag is not None:
            for option in whole:
                option["type"] = "object"
                if tag not in option.setdefault("required", []):
                    option["required"] = [*option["required"], tag]
            continue
        original = resolve(place, given)["oneOf"]
        both = exclusion.overlap([(option, asked) for option in options], [(option, given) for option in original])
        if both is not None:
            return (
                f"an answer could fit schemas {both[0]} and {both[1]} of `oneOf` at once, as far as can be told "
                f"(at {place}). Write `anyOf`, or give each a required property with a `const` of its own"
            )
    return ""


def _whole(option: Any, document: Any) -> Any:
    """A schema, or the one that it only refers to."""
    return resolve(option["$ref"], document) if isinstance(option, dict) and option.keys() == {"$ref"} else option


def _size(option: Any) -> int:
    """Steps that it takes to look for a tag in it."""
    named = option.get("properties", {}) if isinstance(option, dict) else {}
    words = sum(len(inner.get("enum", ())) for inner in named.values() if isinstance(inner, dict))
    return 1 + (len(named) + words) // WORDS

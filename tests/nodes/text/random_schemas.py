"""Generate random JSON schemas."""

from __future__ import annotations

import random
from typing import Any

from reference_nodes.text.schema.strict import COUNTS

JSON_TYPES = ("null", "boolean", "integer", "number", "string", "array", "object")
VALUES = (None, True, 0, 1, -7, 2.5, "", "a", "ab", "a;b|c", "-", "é", "a..b", " ", [], [1], ["a", "a"], {}, {"k": "a"},
          {"k": "b", "a": 1}, {"a": "x"}, {"ab": None}, 2**53, 1e-7)  # fmt: skip
BOUNDS = (-(2**63), -3.4e38, -7, -0.5, 0, 0.1, 1, 2.5, 100, 2**53 + 1, 2**60, 2**63 - 1, 2**64 - 1, 1.79e308)
REGEX_ATOMS = ("a", "b", r"\.", "-", r"\-", "]", "{", r"\<", "é", ".", r"\d", r"\w", r"\s", r"\S", "[ab]", "[^a]",
         "[^|&&;]",
         "[+--]", "[a~~b]", "[[:a]", r"[a[\]]", "[^]]", r"[\d.-]", r"[^\s]", r"[^\S]", r"\x2f", "(a|b;)",
         "(?:ab)")  # fmt: skip
LOOKAHEADS = (
    "(?!-)",
    "(?!ab)",
    r"(?!.*\.\.)",
    "(?!.*b)",
    r"(?!\s*$)",
    "(?!^[-+.]*$)",
    "(?=.{1,3}$)",
    "(?=.*a)",
    "(?=a|b)",
)


def random_pattern(rng: random.Random) -> str:
    repeats = ("", "", "*", "+", "?", "{2}", "{1,2}", "+?")
    body = "".join(rng.choice(REGEX_ATOMS) + rng.choice(repeats) for _ in range(rng.randint(1, 3)))
    begin = rng.choice(("", "^", "^", "^" + rng.choice(LOOKAHEADS), "^" + "".join(rng.sample(LOOKAHEADS, 2))))
    return begin + body + rng.choice(("", "$", "$", "$|^b$"))


def random_schema(rng: random.Random, depth: int = 0) -> Any:
    def inner() -> Any:
        return random_schema(rng, depth + 1)

    def tagged(word: str) -> dict[str, Any]:
        more = rng.choice(({}, {"type": "object"}, {"required": ["k"]}, {"type": ["object", "null"]}))
        return {"properties": {"k": {"const": word}, "a": inner()}, **more}

    plain = {
        "type": lambda: rng.choice((rng.choice(JSON_TYPES), rng.sample(JSON_TYPES, 2))),
        "enum": lambda: rng.sample(VALUES, 3),
        "pattern": lambda: random_pattern(rng),
        "multipleOf": lambda: rng.choice((2, 5, 0.5)),
        "required": lambda: rng.sample(("a", "k", "ab"), rng.randint(1, 2)),
        **dict.fromkeys(("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"), lambda: rng.choice(BOUNDS)),
        **dict.fromkeys(COUNTS, lambda: rng.randint(0, 2)),
    }
    names = ({"enum": ["a", "k"]}, {"maxLength": 1}, {"type": "string"}, {"pattern": "^a"}, True)
    nested = {
        "properties": lambda: {name: inner() for name in rng.sample(("a", "k", "ab"), 2)},
        "patternProperties": lambda: {rng.choice(("^a", "b$", "^[^|&&;]+$")): inner()},
        "propertyNames": lambda: rng.choice(names),
        "prefixItems": lambda: [inner()],
        "oneOf": lambda: rng.choice(([inner(), inner()], [tagged("a"), tagged("b")])),
        "$ref": lambda: rng.choice(("#/$defs/d", "#/components/schemas/A%20B", "#/components/schemas/A B/anyOf/0")),
        **dict.fromkeys(("items", "additionalProperties"), inner),
        **dict.fromkeys(("anyOf", "allOf"), lambda: [inner(), inner()]),
    }
    if depth and rng.random() < 0.1:
        return rng.random() < 0.7
    schema = {"type": rng.choice(JSON_TYPES)} if rng.random() < 0.5 else {}
    for _ in range(rng.randint(1, 3)):
        makers = nested if depth < 2 and rng.random() < 0.5 else plain
        keyword = rng.choice(list(makers))
        schema[keyword] = makers[keyword]()
    if not depth:
        far = {"anyOf": [{"oneOf": [random_schema(rng, 2), random_schema(rng, 2)]}]}
        schema |= {"$defs": {"d": random_schema(rng, 2)}, "components": {"schemas": {"A B": far}}}
    return schema


def random_string(rng: random.Random) -> dict[str, Any]:
    return {"type": "string", "pattern": random_pattern(rng)}

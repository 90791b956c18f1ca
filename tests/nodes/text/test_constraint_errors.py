"""A rejected schema suggests lenient mode only if that would accept it."""

import pytest

from reference_nodes.text.grammar.structured_output import json_grammar
from reference_nodes.text.prompt.constraint import _compiles_if_lenient


@pytest.mark.parametrize(
    ("schema", "compiles"),
    [
        ({"type": "array", "uniqueItems": True}, True),
        ({"type": "string", "format": "unknown"}, True),
        ({"type": "array", "items": {"enum": []}, "minItems": 1}, False),
    ],
)
def test_lenient_mode_is_suggested_only_for_unsupported_keywords(schema, compiles):
    assert _compiles_if_lenient(json_grammar(schema, "format")) == compiles

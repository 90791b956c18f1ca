"""Other servers' names for a field have that field's effect, in every API."""

import pytest

from reference_nodes.http.base.errors import ApiError
from reference_nodes.text.field_aliases import FIELD_ALIASES, NUMERIC_ALIASES
from reference_nodes.text.prompt.model_defaults import given_in
from tests.http.parsers import APIS, parse_request

VALUES = {"max_tokens": 7, "min_tokens": 7, "top_k": 7, "seed": 7, "stop": ["a"], "ignore_eos": True}
VALUES |= {"n": 2, "cache_salt": "a"}


@pytest.mark.parametrize("api", APIS)
def test_alias_is_applied(api):
    for alias, name in (FIELD_ALIASES | NUMERIC_ALIASES).items():
        value = VALUES.get(name, 0.5)
        expected = parse_request(api, **{name: value})
        assert parse_request(api, **{alias: value}) == expected != parse_request(api), alias
        assert parse_request(api, **{alias: value, name: value}) == expected, alias
        assert given_in({alias: value}) == given_in({name: value})


def test_top_level_num_predict_beside_options():
    assert parse_request("ollama", num_predict=1000, options={"temperature": 0}).max_tokens == 1000


@pytest.mark.parametrize("fields", [{"num_predict": "many"}, {"num_predict": -7}, {"n_predict": 1, "num_predict": 2}])
def test_error_names_the_alias(fields):
    with pytest.raises(ApiError) as raised:
        parse_request("chat", **fields)
    assert raised.value.param == "num_predict"

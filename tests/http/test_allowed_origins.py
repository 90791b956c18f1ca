"""`--allow-origin`: which web pages and desktop apps may use a server without an API key."""

import re
from functools import partial

import httpx
import pytest

from reference_nodes.cli.main import make_parser
from reference_nodes.cli.serve_command import http_options
from reference_nodes.errors import ConfigError
from reference_nodes.http import HttpOptions
from reference_nodes.http.base.access import Access
from reference_nodes.http.base.errors import ApiError
from tests.support.access import check, check_change
from tests.support.http_node import http_server

ALLOWED = ("http://localhost:*", "app://*", "https://Chat.example/")
PREFLIGHT = {"access-control-request-method": "POST"}


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    args = make_parser().parse_args(["serve", "--http", "0", *(f"--allow-origin={each}" for each in ALLOWED)])
    with (
        http_server(
            tmp_path_factory.mktemp("origins"), "tm-1", allowed_origins=http_options(args).allowed_origins
        ) as server,
        httpx.Client(base_url=server.address, timeout=120, trust_env=False) as client,
    ):
        yield client


def responses_to(client, origin):
    headers = {"origin": origin, "sec-fetch-site": "cross-site"}
    return client.options("/api/chat", headers=headers | PREFLIGHT), client.get("/api/tags", headers=headers)


@pytest.mark.parametrize("origin", ["http://localhost:3000", "http://localhost", "app://notes", "https://chat.example"])
def test_an_allowed_origin_gets_cors_headers(client, origin):
    for response in responses_to(client, origin):
        assert (response.status_code, response.headers["access-control-allow-origin"]) == (200, origin)
        assert "Origin" in response.headers["vary"]


@pytest.mark.parametrize("origin", ["http://localhost.example", "https://chat.example:1", "apps://notes", "null"])
def test_the_403_names_the_option(client, origin):
    for response in responses_to(client, origin):
        assert (response.status_code, response.headers.get("access-control-allow-origin")) == (403, None)
        assert "--allow-origin" in response.json()["error"]


@pytest.mark.parametrize(
    ("attempt", "code"),
    [
        (partial(check, Access(allowed_origins=("*",))), "host_not_allowed"),
        (partial(check, Access("key", allowed_origins=("*",))), "invalid_api_key"),
        (partial(check_change, Access(None, "admin", ("*",))), "page_key_needed"),
    ],
)
def test_other_checks_still_apply(attempt, code):
    with pytest.raises(ApiError) as caught:
        attempt({"host": "chat.example", "origin": "https://chat.example"})
    assert caught.value.code == code


@pytest.mark.parametrize("origin", ["", "null", "localhost:3000", "http://localhost*", "http://a/b", "a://b,c://d"])
def test_a_malformed_origin_is_rejected(origin):
    with pytest.raises(ConfigError, match="not a valid origin"):
        HttpOptions(port=0, allowed_origins=(origin,))


@pytest.mark.parametrize("origin", [None, "null", "app://notes", "https://chat.example:1"])
def test_the_option_that_an_error_recommends_admits_the_request(origin):
    headers = {"host": "localhost", "sec-fetch-site": "cross-site"} | ({"origin": origin} if origin else {})
    with pytest.raises(ApiError) as caught:
        check(Access(allowed_origins=("app://other",)), headers)
    (advised,) = re.findall(r"--allow-origin '?([^'`]+)", str(caught.value))
    options = HttpOptions(port=0, allowed_origins=(origin if advised == "ORIGIN" else advised,))
    assert check(Access(allowed_origins=options.allowed_origins), headers) is None

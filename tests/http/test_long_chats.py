"""Long chats hit the prefix cache: truncation is stable, and every API can ask for longer retention."""

import random
from itertools import pairwise

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.registry import Role
from dsdproto.roles.verifier._prefix_cache.entries import PrefixCache
from reference_nodes.client import open_session
from reference_nodes.http.parsers.retention import parse_retention
from reference_nodes.node import open_node
from reference_nodes.text.prompt.truncation import truncate
from tests.support.http_node import CONTEXT_LENGTH, JSON, http_server, write_tool_model
from tests.support.live_nodes import LiveCluster, contract, in_trio

DAY = 86400
SYSTEM = {"role": "system", "content": "be kind"}
REPLY = {"role": "assistant", "content": "Hello there"}
PATHS = ["/v1/chat/completions", "/v1/responses", "/v1/messages", "/api/chat", "/dsdp/chat"]


def user(content):
    return {"role": "user", "content": content}


@pytest.fixture(scope="module")
def ask(tmp_path_factory):
    model = write_tool_model(tmp_path_factory.mktemp("long") / "parrot", ["Hello", " there"])

    def post(path, messages, **fields):
        body = {"input" if path == "/v1/responses" else "messages": messages, "stream": False, **fields}
        if path == "/api/chat":
            body["options"] = {"temperature": 0}
        else:
            body |= {"truncation": "auto", "temperature": 0}
        return client.post(path, json=body).raise_for_status()

    with (
        http_server(tmp_path_factory.mktemp("home"), str(model)) as server,
        httpx.Client(base_url=server.address, timeout=120, trust_env=False) as client,
    ):
        yield post


@pytest.fixture
def retentions(monkeypatch):
    """The seconds for which the verifier was to cache each ended session."""
    found = []
    keep = PrefixCache.keep

    def record(cache, key, domain, tokens, now, seconds, *more):
        found.append(seconds)
        return keep(cache, key, domain, tokens, now, seconds, *more)

    monkeypatch.setattr(PrefixCache, "keep", record)
    return found


@pytest.mark.slow
def test_chat_at_the_context_limit_prefills_at_most_once_in_five_turns(ask):
    messages = [SYSTEM]
    misses = []
    for turn in range(-20, 30):
        messages.append(user(f"{turn} " + "~" * (150 + turn * 37 % 100)))
        if turn >= -1:
            response = ask(PATHS[0], messages)
            usage = response.json()["usage"]
            assert int(response.headers["dsdp-truncated"]) > 0
            if turn >= 0 and usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"] > 350:
                misses.append(turn)
        messages.append(REPLY)
    assert min(later - earlier for earlier, later in pairwise(misses)) >= 5, misses


@pytest.mark.parametrize("path", PATHS)
def test_a_chat_is_truncated_only_if_it_does_not_fit(ask, path):
    response = ask(path, [user("~" * (CONTEXT_LENGTH - 200)), REPLY, user("next")])
    assert "there" in response.text
    assert "dsdp-truncated" not in response.headers and '"left_out":2' not in response.text
    response = ask(path, [user("~" * CONTEXT_LENGTH), REPLY, user("next")])
    assert "there" in response.text
    assert response.headers.get("dsdp-truncated") == "2" or '"left_out":2' in response.text


def count_tokens(messages):
    return sum(5 + len(message["content"]) // 4 for message in messages)


@given(st.lists(st.integers(0, 2000), min_size=2, max_size=40), st.integers(1, 1000), st.integers(1, 1000))
def test_truncation_fits_and_keeps_the_latest_turns(lengths, limit, grid_limit):
    messages = [SYSTEM, user("a" * 4000)]
    for length in lengths:
        messages += [REPLY, user("a" * length)]
    system, *kept = truncate(messages, count_tokens, limit, grid_limit)
    assert system == SYSTEM
    assert kept == messages[-len(kept) :]
    assert kept[0]["role"] == "user"
    assert len(kept) == 1 or count_tokens([system, *kept]) <= limit
    assert len(kept) >= 3 or count_tokens([system, *messages[-3:]]) > limit


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("opening", [0, 3000, 100_000])
def test_cut_rarely_moves_with_uneven_turns(seed, opening):
    rng = random.Random(seed)
    messages = [SYSTEM, user("a" * opening)]
    dropped = []
    while len(dropped) < 100:
        messages += [REPLY, user("a" * rng.randrange(800))]
        if count_tokens(messages) > 1536:
            limit = rng.randint(1500, 1536)
            dropped.append(len(messages) - len(truncate(messages, count_tokens, limit, 1536)))
    assert sum(one != other for one, other in pairwise(dropped)) <= 20


@pytest.mark.parametrize(
    ("path", "fields", "seconds"),
    [
        ("/v1/chat/completions", {}, 600),
        ("/v1/chat/completions", {"prompt_cache_retention": "in_memory"}, 600),
        ("/v1/chat/completions", {"prompt_cache_retention": "24h"}, DAY),
        ("/v1/responses", {"prompt_cache_retention": "24h"}, DAY),
        ("/v1/responses", {"prompt_cache_options": {"ttl": "30m"}}, 1800),
        ("/v1/messages", {"cache_control": {"type": "ephemeral", "ttl": "5m"}}, 600),
        ("/v1/messages", {"system": [{"type": "text", "text": "a", "cache_control": {"ttl": "1h"}}]}, 3600),
        ("/api/chat", {"keep_alive": "1h30m"}, 5400),
        ("/api/chat", {"keep_alive": -1}, DAY),
        ("/dsdp/chat", {}, DAY),
    ],
)
def test_requested_retention_reaches_the_verifier(ask, retentions, path, fields, seconds):
    response = ask(path, [user("hello")], **fields)
    assert retentions == [seconds]
    assert "dsdp-ignored" not in response.headers


def test_invalid_retention_is_reported(ask, retentions):
    response = ask("/api/chat", [user("hello")], keep_alive="soon")
    assert response.headers["dsdp-ignored"] == "keep_alive"
    assert retentions == [600]


@pytest.mark.parametrize(("client_cap", "verifier_cap"), [(900, DAY), (DAY, 900)])
@in_trio
async def test_owner_of_either_node_can_cap_retention(tmp_path, retentions, client_cap, verifier_cap):
    testbed = LiveCluster.create(tmp_path)
    async with (
        open_node(testbed.config(Role.LEADER, Role.VERIFIER, max_retention_s=verifier_cap)) as target,
        open_node(testbed.config(Role.CLIENT, peers=(str(target.address),), max_retention_s=client_cap)) as client,
        open_session(client, contract(max_tokens=2), retention_s=DAY) as session,
    ):
        async for _ in session:
            pass
    assert retentions == [900]


@pytest.mark.parametrize(
    ("value", "seconds"),
    [("1.5h", 5400), ("2000ms", 2), ("900", 900), ("-1m", DAY), (10**400, DAY), ("h", None), (True, None)],
    ids=lambda value: str(value)[:8],
)
def test_parse_retention(value, seconds):
    assert parse_retention(value) == seconds


@given(JSON | st.text("0123456789.+-hmsn\n"))
def test_any_value_parses_to_a_valid_retention_or_none(value):
    assert 0 <= (parse_retention(value) or 0) <= DAY

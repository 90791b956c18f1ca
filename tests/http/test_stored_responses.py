"""`item_reference` and `previous_response_id` in the Responses API, and the store behind them."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from reference_nodes.callers.caller import Caller
from reference_nodes.http.apis.openai_responses import endpoint
from reference_nodes.http.apis.openai_responses.chunks import CHUNK_BYTES, ChunkPool
from reference_nodes.http.apis.openai_responses.response import ResponseWriter
from reference_nodes.http.apis.openai_responses.store import SWEEP_INTERVAL_S, Entry, ItemStore, Key
from reference_nodes.http.base.asgi import compact
from reference_nodes.node import open_node
from reference_nodes.text.response import stream as _response
from tests.http.official_clients import clients_of
from tests.http.plain_requests import ask
from tests.http.servers import STANDALONE_ROLES, start_http
from tests.support.families import DONE, FAMILIES
from tests.support.live_nodes import LiveCluster, in_trio

PATH = "/v1/responses"
HELLO = {"role": "user", "content": "Hello"}
TOOLS = {"tools": [{"type": "function", "name": "look"}]}
CALL = "<tool_call>\n<function=look>\n</function>\n</tool_call>"


@pytest.fixture(scope="module")
def clients(tmp_path_factory):
    with clients_of(tmp_path_factory.mktemp("qwen"), FAMILIES["Qwen 3.5"]) as found:
        found.model.set_response(f"Hm.</think>I look.\n{CALL}{DONE}")
        yield found


def reference(item):
    return {"type": "item_reference", "id": item["id"]}


def follow_ups(response):
    return [{"input": [HELLO, reference(response["output"][0]), HELLO]}, {"previous_response_id": response["id"]}]


def error_codes(clients, response, headers=None, **fields):
    replies = [clients.http.post(PATH, json=body | fields, headers=headers).json() for body in follow_ups(response)]
    return [reply["error"] and reply["error"]["code"] for reply in replies]


NOT_FOUND = ["item_not_found", "previous_response_not_found"]


@pytest.mark.parametrize("stream", [False, True])
def test_references_give_the_prompt_of_the_whole_conversation(clients, monkeypatch, stream):
    prompts = []
    original = _response.open_session

    def open_session(node, contract, **options):
        prompts.append(contract.prompt)
        return original(node, contract, **options)

    def create(**fields):
        return clients.events(PATH, TOOLS, **fields)[-1]["response"] if stream else clients.post(PATH, TOOLS, **fields)

    monkeypatch.setattr(_response, "open_session", open_session)
    response = create(input="Hello", instructions="Only for the first turn.")
    history = [HELLO]
    for _ in range(2):
        assert [item["type"] for item in response["output"]] == ["reasoning", "message", "function_call"]
        result = {"type": "function_call_output", "call_id": response["output"][-1]["call_id"], "output": "Rain."}
        history += [*response["output"], result]
        create(input=history)
        create(input=[reference(item) if "id" in item else item for item in history])
        create(input=[{"id": item["id"]} if "id" in item else item for item in history])
        previous = response["id"]
        response = create(input=[result], previous_response_id=previous)
        assert (response["previous_response_id"], response["store"]) == (previous, True)
        assert len(set(prompts[-4:])) == 1


def test_store_false_keeps_nothing(clients):
    response = clients.post(PATH, {"input": "Hello", "store": False})
    assert (response["store"], error_codes(clients, response)) == (False, NOT_FOUND)


def test_another_key_or_salt_finds_nothing(clients):
    response = clients.post(PATH, {"input": "Hello"})
    assert error_codes(clients, response) == [None, None]
    assert error_codes(clients, response, {"Authorization": "Bearer other"}) == NOT_FOUND
    assert error_codes(clients, response, cache_salt="other") == NOT_FOUND


def test_ids_of_items_and_responses_are_not_interchangeable(clients):
    response = clients.post(PATH, {"input": "Hello"})
    assert error_codes(clients, {"id": response["output"][0]["id"], "output": [response]}) == NOT_FOUND


def test_errors_keep_the_indices_of_the_request(clients):
    previous = clients.post(PATH, {"input": "Hello"})["id"]
    for body, param in (
        ({"previous_response_id": previous, "input": [{"role": "nobody"}]}, "input[0].role"),
        ({"previous_response_id": [HELLO]}, "previous_response_id"),
        ({"input": [HELLO, {"type": "item_reference", "id": 7}]}, "input[1].id"),
    ):
        assert clients.http.post(PATH, json=body).json()["error"]["param"] == param


def test_size_limits(clients, monkeypatch):
    monkeypatch.setattr(endpoint, "MAX_STORED_BODY", 8)
    monkeypatch.setattr(endpoint, "MAX_BODY_IN_MEMORY", 10_000)
    response = clients.post(PATH, {"input": "Hello"})
    assert error_codes(clients, response) == [None, NOT_FOUND[1]]
    assert clients.http.post(PATH, json={"input": [reference(response["output"][0])] * 20}).status_code == 413


def test_interrupted_item_is_reported_once():
    reports = []
    writer = ResponseWriter(None, {}, {}, on_output=lambda _, items: reports.append(items))
    events = b"".join(writer.more("Once upon"))
    writer.report_output()
    writer.report_output()
    ((item,),) = reports
    assert item["content"][0]["text"] == "Once upon" and item["id"].encode() in events


@pytest.mark.parametrize(("cap_s", "expected"), [(0, set()), (60, {60}), (86400, {3600})])
@in_trio
async def test_retention_cap(tmp_path, monkeypatch, cap_s, expected):
    retentions = set()
    monkeypatch.setattr(ItemStore, "put", lambda self, key, entry: retentions.add(entry.retention_s))
    async with open_node(LiveCluster.create(tmp_path).config(*STANDALONE_ROLES, max_retention_s=cap_s)) as node:
        body = {"input": "Hello", "max_output_tokens": 1, "prompt_cache_retention": "1h"}
        _, _, response = await ask(await start_http(node), "POST", PATH, body)
    assert (retentions, response["store"]) == (expected, bool(cap_s))


def key(address, name):
    return Key(Caller("client", address), b"", str(name))


def test_entry_is_deleted_once_unused_for_its_retention():
    async def run():
        async with trio.open_nursery() as nursery:
            store = ItemStore(nursery)
            for name in range(2):  # The sweep starts again after the store was empty.
                store.put(key("a", name), Entry(b"[]", b"", 63))
                for idle_s, present in ((62, True), (62, True), (63, False)):
                    await trio.sleep(idle_s)
                    assert bool(store.get(key("a", name))) == present
                    assert store.get(key("b", name)) is None
                await trio.sleep(SWEEP_INTERVAL_S)
                assert store.size == 0

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("seed", range(3))
@in_trio
async def test_full_store_evicts_the_unused_entries_of_the_largest_caller(seed):
    rng = random.Random(seed)
    store = ItemStore(SimpleNamespace(start_soon=lambda task: None), max_bytes=50_000)
    for address in ("quiet", "a"):
        store.put(key(address, "first"), Entry(b"[]", b"", 600))
    for name in range(200):
        latest = key(rng.choice("ab"), name)
        store.put(latest, Entry(b"[]", bytes(rng.randrange(5000)), 600))
        assert store.size <= 50_000 and store.get(latest) and store.get(key("a", "first"))
    assert store.get(key("quiet", "first"))


def photo(seed, size=300_000):
    return {"type": "input_image", "image_url": random.Random(seed).randbytes(size // 2).hex()}


def small_store():
    return ItemStore(SimpleNamespace(start_soon=lambda task: None), max_bytes=2_000_000)


@pytest.mark.parametrize("large", ["request", "output"])
@in_trio
async def test_large_entries_do_not_evict_small_ones_of_the_same_caller(large):
    store = small_store()
    small = {key("a", "item"): Entry(b"[]", b"", 600), key("a", "response"): Entry(b"[]", compact(HELLO), 600)}
    for name, entry in small.items():
        store.put(name, entry)
    for turn in range(30):
        data = compact(photo(turn))
        entry = Entry(b"[]", data, 600) if large == "request" else Entry(data, b"", 600)
        store.put(key("a", turn), entry)
        assert store.size <= 2_000_000 and store.get(key("a", turn)) == entry
    assert {name: store.get(name) for name in small} == small


@in_trio
async def test_repeated_history_is_stored_once():
    store = small_store()
    store.put(key("a", "other"), Entry(b"[]", compact(photo("other")), 600))
    history = [photo(0)]
    for turn in range(40):
        history.append({"role": "user", "content": f"{turn} " * 300})
        store.put(key("a", turn), Entry(b"[]", compact({"instructions": "x" * turn, "input": history}), 600))
    assert all(store.get(key("a", name)) for name in ("other", *range(40)))


@in_trio
async def test_large_entry_is_kept_in_a_store_full_of_smaller_ones():
    store = small_store()
    for name in range(400):
        store.put(key("a", name), Entry(b"[]", compact(photo(name, 4 ** (5 + name % 4))), 600))
    store.put(key("a", "large"), Entry(b"[]", compact(photo(0, 900_000)), 600))
    assert store.get(key("a", "large"))


@given(st.lists(st.sampled_from([b'"', b"a" * 100, b"b" * (CHUNK_BYTES - 1), b"c" * 2 * CHUNK_BYTES]), max_size=12))
def test_chunks_restore_the_body_and_are_freed(parts):
    pool, body = ChunkPool(), b"".join(parts)
    first, second = pool.add(b"", body), pool.add(b"", body)
    assert b"".join(chunk.data for chunk in second) == body
    assert all(one is other for one, other in zip(first, second, strict=True))
    pool.release(first)
    pool.release(second)
    assert pool.size == 0

"""Which HTTP requests share cached prefixes, when several machines accept them."""

from dataclasses import replace
from types import SimpleNamespace

import httpx

from dsdproto.registry import Role
from reference_nodes.callers.caller import Caller
from reference_nodes.http import HttpOptions, serve_http
from reference_nodes.http.completion.request import read_completion
from reference_nodes.node import open_node
from reference_nodes.text.prompt.domains import api_key_secret, session_domain
from tests.support.live_nodes import TARGET, LiveCluster, in_trio

BODY = {"prompt": [10 + at % 40 for at in range(100)], "max_tokens": 1}


async def api(node, key):
    """Start a server. Return a function that sends it the prompt, and returns whether that was cached."""
    server = await node.nursery.start(serve_http, node, HttpOptions(port=0, api_key=key, page_key="admin"))

    async def hits(sent=key or "k", **fields):
        async with httpx.AsyncClient(trust_env=False, verify=False, timeout=60) as client:
            reply = await client.post(f"{server.api}/completions", json=BODY | fields, headers={"x-api-key": sent})
        assert "dsdp-ignored" not in reply.headers
        return reply.json()["usage"]["prompt_tokens_details"]["cached_tokens"] > 0

    return hits


@in_trio
async def test_machines_share_prefixes_only_with_the_same_key_and_salt(tmp_path):
    testbed = LiveCluster.create(tmp_path)
    async with (
        open_node(testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER, target=TARGET)) as one,
        open_node(testbed.config(Role.CLIENT, peers=(f"127.0.0.1:{one.port}",))) as two,
    ):
        await two.leader_link(None, 30)
        first, second = await api(one, "k"), await api(two, "k")
        assert [await first(cache_prompt=False), await first(), await second()] == [False, False, True]
        assert not await second(cache_prompt=False)
        assert [await first(cache_salt="a"), await second(cache_salt="a")] == [False, True]
        assert not await second(cache_salt="b")
        for node, key in ((two, "other"), (two, None), (one, None)):
            assert not await (await api(node, key))()


@in_trio
async def test_the_owner_shares_no_prefix_with_other_callers(tmp_path):
    config = LiveCluster.create(tmp_path).config(Role.CLIENT, Role.LEADER, Role.VERIFIER, target=TARGET)
    async with open_node(config) as node:
        keyless, with_key = await api(node, None), await api(node, "k")
        for salt in ({}, {"cache_salt": "a"}):
            assert [await keyless("admin", **salt), await with_key("admin", **salt)] == [False, True]
            for other in (keyless, with_key):
                assert [await other(**salt), await other(**salt)] == [False, True]


def test_a_guest_has_its_own_domain(tmp_path):
    node = SimpleNamespace(identity=LiveCluster.create(tmp_path).identity())
    guest = replace(read_completion(BODY), caller=Caller("guest", b"g" * 32))
    keyless = replace(guest, caller=Caller("client", "127.0.0.1"))
    assert len({session_domain(node, each) for each in (guest, keyless, read_completion(BODY))}) == 3


def test_api_key_domain_known_answer():
    """All versions in a cluster must agree on it. The value is from `openssl kdf` and `openssl mac`."""
    caller = Caller("client", secret=api_key_secret("key", b"c" * 16))
    domain = session_domain(None, replace(read_completion(BODY), caller=caller, cache_salt="salt"))
    assert domain.hex() == "0954112eef07b5666354ad9f117cafa2e7b5d315a72c8edb0b6344d6724da1d1"

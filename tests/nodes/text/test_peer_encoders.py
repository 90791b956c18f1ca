"""A node without an image encoder has a peer encode (spec/encoding.md)."""

import random
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from math import inf
from unittest.mock import patch

import httpx
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from dsdpmodels._vision import ImageError, ImageSupport
from dsdpmodels.compute import Compute
from dsdproto.errors import PeerError
from dsdproto.registry import CHUNK_BYTES, Role
from dsdproto.wire.codec import decode_payload, encode_payload
from dsdproto.wire.messages import Contract, Encoded, Image
from reference_nodes.client import make_contract
from reference_nodes.control.addresses import _AddressBook
from reference_nodes.http import HttpOptions, serve_http
from reference_nodes.network import known_encoders
from reference_nodes.network.known_addresses import load_known
from reference_nodes.node import open_node
from reference_nodes.request_error import RequestError
from reference_nodes.text.images import encoding, peer_encoders, pool
from reference_nodes.text.images.encoding import image_pool
from reference_nodes.text.images.messages import check_rows, check_tiles
from reference_nodes.text.images.peer_encoders import PeerEncoders
from reference_nodes.text.images.service import serve_encoding
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.live_nodes import LiveCluster, in_trio, reset
from tests.support.members import restricted_identity
from tests.support.mock_encoder import DAMAGED, MockEncoder, encode_image, write_vision_model
from tests.support.waiting import until

WITH_EXTRA = Compute(threads=1)
FILE = random.Random(1).randbytes(CHUNK_BYTES + 1)
IMAGE = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}}
TOOL_RESULT = [
    {"role": "user", "content": "Look"},
    {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "read", "input": {}}]},
    {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": [IMAGE]}]},
]


@pytest.fixture
def encoder(monkeypatch):
    mock = MockEncoder(monkeypatch)

    def open_encoder(files, compute):
        if compute is not WITH_EXTRA:
            raise ImageError("install the extra", "missing_extra")
        return mock

    monkeypatch.setattr(pool, "open_encoder", open_encoder)
    monkeypatch.setattr(encoding, "image_support", lambda _: ImageSupport("missing_extra", "install it"))
    monkeypatch.setattr(encoding, "has_tower", lambda _: True)
    return mock


@asynccontextmanager
async def open_cluster(folder):
    """Yield a function that starts a node linked to all earlier ones, and the model's vocabulary."""
    testbed = LiveCluster.create(folder / "testbed")
    model = str(write_vision_model(folder / "model"))
    peers = []

    async def start(*roles, encodes=False, limited=False):
        config = testbed.config(*roles, target=model, peers=tuple(peers), encodes_images=encodes)
        config = replace(config, identity=restricted_identity(testbed, *roles)) if limited else config
        node = await stack.enter_async_context(open_node(replace(config, compute=WITH_EXTRA) if encodes else config))
        if encodes:
            serve_encoding(node)
        await until(lambda: len(node.links_to()) == len(peers))
        peers.append(node.address)
        return node

    async with AsyncExitStack() as stack:
        yield start, Vocabulary(model)


async def post(node, messages, server=None):
    server = server or await node.nursery.start(serve_http, node, HttpOptions(port=0))
    body = {"model": "model", "max_tokens": 8, "temperature": 0, "messages": messages}
    async with httpx.AsyncClient(timeout=None, trust_env=False) as http:
        return await http.post(f"{server.address}/v1/messages", json=body)


@in_trio
async def test_peer_returns_what_its_encoder_does(tmp_path, encoder):
    async with open_cluster(tmp_path) as (start, vocabulary):
        desktop = await start(Role.VERIFIER, encodes=True, limited=True)
        peers = PeerEncoders(await start(Role.CLIENT, limited=True))
        assert await peers.request(vocabulary, FILE, None) == encoder.outline(FILE)
        for detail in ("low", "high"):
            image = await peers.request(vocabulary, FILE, detail)
            expected = encode_image(FILE, detail)
            assert (image.tokens, image.tiles) == (expected.tokens, expected.images)
            assert [tile.data for tile in image.tiles] == [tile.data for tile in expected.images]
        with pytest.raises(ImageError) as caught:
            await peers.request(vocabulary, DAMAGED, None)
        assert caught.value.reason == "invalid_image"
        assert not image_pool(desktop)._cache
        vocabulary.digest = bytes(32)
        assert await peers.request(vocabulary, FILE, None) is None


@in_trio
async def test_certificates_limit_who_encodes_and_who_asks(tmp_path, encoder):
    async with open_cluster(tmp_path) as (start, vocabulary):
        await start(Role.VERIFIER)
        await start(Role.VOTER, encodes=True, limited=True)
        assert await PeerEncoders(await start(Role.CLIENT)).request(vocabulary, FILE, "low") is None
        await start(Role.VOTER, encodes=True)
        with pytest.raises(RequestError):
            await PeerEncoders(await start(Role.VOTER, limited=True)).request(vocabulary, FILE, "low")
        assert not encoder.files
        assert await PeerEncoders(await start(Role.CLIENT)).request(vocabulary, FILE, "low")


@in_trio
async def test_draining_encoder_is_skipped_and_then_retryable(tmp_path, encoder):
    async with open_cluster(tmp_path) as (start, vocabulary):
        first = await start(Role.VERIFIER, encodes=True)
        second = await start(Role.VOTER, encodes=True)
        peers = PeerEncoders(await start(Role.CLIENT))
        first.requests.draining = True
        assert await peers.request(vocabulary, FILE, "low")
        second.requests.draining = True
        with pytest.raises(RequestError) as caught:
            await peers.request(vocabulary, FILE, "low")
        assert caught.value.code == "overloaded"


@in_trio
async def test_tool_result_is_read_or_refused_on_every_machine(tmp_path, encoder):
    async with open_cluster(tmp_path) as (start, _):
        alone = await start(Role.CLIENT, Role.LEADER, Role.VERIFIER)
        assert (await post(alone, TOOL_RESULT)).status_code == 400
        later = await post(alone, [*TOOL_RESULT, {"role": "user", "content": "Go on without it"}])
        assert later.status_code == 200 and "image" in later.headers["dsdp-ignored"]
        nodes = [await start(Role.CLIENT, encodes=True), await start(Role.CLIENT)]
        direct, by_peer = [(await post(node, TOOL_RESULT)).json() for node in nodes]
        assert by_peer["content"] == direct["content"]
        assert encoder.files == [bytes(3)] * 2


def disconnect(node):
    node.peers._closing = True
    reset(node)


@in_trio
async def test_follow_up_is_never_blind_while_the_encoder_is_away(tmp_path, encoder, monkeypatch):
    monkeypatch.setattr(peer_encoders, "RELINK_TIMEOUT_S", 0)
    chat = [*TOOL_RESULT, {"role": "assistant", "content": "A circle."}, {"role": "user", "content": "Which color?"}]
    async with open_cluster(tmp_path) as (start, _):
        desktop = await start(Role.VOTER, encodes=True)
        cached, cold = await start(Role.CLIENT, Role.LEADER, Role.VERIFIER), await start(Role.CLIENT)
        server = await cached.nursery.start(serve_http, cached, HttpOptions(port=0))
        awake = await post(cached, chat, server)
        disconnect(desktop)
        await until(lambda: not any(node.link_to(desktop.node_id) for node in (cached, cold)))
        asleep = await post(cached, chat, server)
        assert asleep.json()["content"] == awake.json()["content"] and "dsdp-ignored" not in asleep.headers
        assert (await post(cold, chat)).status_code == 503


@in_trio
async def test_restarted_node_remembers_a_sleeping_encoder_for_a_week(tmp_path, encoder, monkeypatch):
    monkeypatch.setattr(known_encoders, "today", lambda: 100)
    chat = [*TOOL_RESULT, {"role": "assistant", "content": "A circle."}, {"role": "user", "content": "Which color?"}]
    async with open_cluster(tmp_path / "before") as (start, _):
        await start(Role.VOTER, encodes=True)
        _AddressBook(await start(Role.LEADER), tmp_path, load_known(tmp_path)).update()
    async with open_cluster(tmp_path / "after") as (start, _):
        laptop = await start(Role.CLIENT, Role.LEADER, Role.VERIFIER)
        _AddressBook(laptop, tmp_path, load_known(tmp_path)).update()
        for day, status in (100, 503), (107, 503), (108, 200):
            monkeypatch.setattr(known_encoders, "today", lambda day=day: day)
            assert (await post(laptop, chat)).status_code == status


@in_trio
async def test_next_encoder_takes_over_when_the_link_ends(tmp_path, encoder):
    async def freeze(*request):
        disconnect(first)
        await trio.sleep_forever()

    async with open_cluster(tmp_path) as (start, vocabulary):
        first = await start(Role.VERIFIER, encodes=True)
        await start(Role.VERIFIER)
        await start(Role.VOTER, encodes=True)
        first.weights.encode = freeze
        peers = PeerEncoders(await start(Role.CLIENT))
        with patch("reference_nodes.network.weights.stream.STALL_TIMEOUT_S", inf):
            assert (await peers.request(vocabulary, FILE, "low")).tiles == encode_image(FILE, "low").images


def test_altered_rows_are_refused():
    (tile,) = encode_image(b"file").images
    check_rows(tile, tile.data)
    with pytest.raises(PeerError):
        check_rows(tile, bytes(tile.size))


SIDES = st.integers(1, 3)
TILES = st.builds(Image, position=st.integers(0, 9), height=SIDES, width=SIDES, hidden=SIDES, digest=st.just(bytes(32)))


@given(st.lists(st.integers(0, 50), max_size=16), st.lists(TILES, max_size=2))
def test_accepted_tiles_make_a_valid_contract(tokens, tiles):
    contract = None
    with suppress(PeerError):
        check_tiles(Encoded(marker="<image>", hidden=1, prompt=tuple(tokens), images=tuple(tiles)), 50)
        contract = make_contract((50, bytes(32)), [*tokens, 0], max_tokens=1, model="m", images=tiles)
    if contract is not None:
        assert contract.images and decode_payload(Contract, encode_payload(contract)) == contract

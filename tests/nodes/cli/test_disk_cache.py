"""The disk cache on a running node: whose requests it stores, and the commands that show and delete it."""

import json
from dataclasses import replace

import pytest
import trio

from dsdproto.registry import Role
from dsdproto.roles.verifier._prefix_cache import saving
from reference_nodes._disk_cache import files
from reference_nodes._display.overview import _disk_cache
from reference_nodes._display.status_view import StatusView
from reference_nodes.cli._cache_option import cache_settings
from reference_nodes.cli.main import main, make_parser
from reference_nodes.control._cache_consent import with_owner_caching
from reference_nodes.http.requests import read_chat
from reference_nodes.node import open_node
from reference_nodes.status import status_document
from reference_nodes.text._branches import branch_points
from reference_nodes.text._prompt import prompt_of
from reference_nodes.text._response import open_answer
from reference_nodes.text.catalogue import Target
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.http_node import write_tool_model
from tests.support.live_nodes import LiveCluster, in_trio

SYSTEM = {"role": "system", "content": "x7" * 150}
BODY = {"messages": [SYSTEM, {"role": "user", "content": "Hi"}], "max_tokens": 2, "temperature": 0}


@pytest.fixture
def testbed(tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    monkeypatch.setattr(saving, "MIN_COMPUTE_S", 0)
    return LiveCluster.create(tmp_path)


@pytest.fixture
def model(tmp_path):
    return str(write_tool_model(tmp_path / "mine", ["Yes", " sir"]))


def settings(command, *options):
    return cache_settings(make_parser().parse_args([command, *options]), managed=command == "up")


async def cached_tokens(config, request):
    """Start the node, send one request, and wait for its writes. Return the cached tokens and the status."""
    async with open_node(config) as node:
        async with open_answer(node, Target("mine", Vocabulary(config.target), 512, True), request) as answer:
            async for _ in answer:
                pass
        (verifier,) = node.verifiers
        while verifier.sessions or verifier.tiers._saves or not verifier.tiers.disk.idle:
            await trio.lowlevel.checkpoint()
        return answer.cached, status_document(node)["disk_cache"]


def up_config(testbed, model):
    return testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER, target=model, **settings("up"))


@in_trio
async def test_only_consenting_requests_of_the_owner_outlast_a_restart(testbed, model):
    config = up_config(testbed, model)
    request = read_chat(BODY)
    for other in (replace(request, guest=b"g" * 32), read_chat(BODY | {"prompt_cache_retention": "in_memory"})):
        await cached_tokens(config, other)
    await cached_tokens(replace(config, allows_disk=False), request)
    assert files.total_size(testbed.home) == 0
    assert (await cached_tokens(config, request))[0] == 0
    cached, status = await cached_tokens(config, request)
    assert cached == status["hit_tokens"] >= 256
    assert f"hits: 1, tokens read: {cached}" in next(_disk_cache(StatusView(status)))
    assert (await cached_tokens(config, replace(request, cache_salt="other")))[0] == 0
    async with open_node(replace(config, **settings("up", "--disk-cache", "off"))):
        while files.total_size(testbed.home):
            await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("words", [["cache", "clear"], ["rm", "mine", "--force"], ["leave", "--force"]])
def test_commands_delete_the_cache(testbed, model, words, capsys):
    def size():
        capsys.readouterr()
        assert main(["cache", "--json"]) == 0
        return json.loads(capsys.readouterr().out)["bytes"]

    _, status = trio.run(cached_tokens, up_config(testbed, model), read_chat(BODY))
    assert size() == status["bytes"] > 0
    assert main(words) == 0
    assert size() == 0


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("up", (86400, None, True)),
        ("up --disk-cache off", (86400, 0, False)),
        ("up --max-cache-retention 0", (0, 0, False)),
        ("serve", (0, 0, False)),
        ("serve --disk-cache 2GB --max-cache-retention 900", (900, 2e9, True)),
    ],
)
def test_options(words, expected):
    found = settings(*words.split())
    assert (found["retention_s"], found["disk_cache"], found["allows_disk"]) == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (None, (0, False)),
        ("", (86400, True)),
        ('disk-cache = "off"', (86400, False)),
        ("max-cache-retention = 900", (900, True)),
        ("disk-cache = off", (0, False)),
    ],
)
def test_commands_follow_the_options_of_dsdp_up(testbed, options, expected):
    node = testbed.identity().directory
    if options is not None:
        (node / "up.json").write_text("{}")
        (node / "options.toml").write_text(options)
    config = with_owner_caching(testbed.config(Role.CLIENT))
    assert (config.retention_s, config.allows_disk) == expected


def test_branch_points_precede_the_first_and_the_last_turn(testbed, model):
    turns = [("user", "first"), ("assistant", "reply"), ("user", "last")]
    request = read_chat({"messages": [SYSTEM, *({"role": role, "content": text} for role, text in turns)]})
    target = Target("mine", Vocabulary(model), 512, True)
    prompt = tuple(prompt_of(target, request))
    rests = [target.vocabulary.tokenizer.decode(prompt[at:]) for at in branch_points(target, request, prompt)]
    assert [rest[:4] for rest in rests] == ["firs", "last"]

"""The disk cache on a running node: whose requests it stores, and the commands that show and delete it."""

import json
from dataclasses import replace

import pytest
import trio

from dsdproto.identity import node_id_text
from dsdproto.registry import Feature, Role
from dsdproto.roles.verifier._prefix_cache import saving
from reference_nodes import assembly
from reference_nodes.callers.caller import Caller
from reference_nodes.cli import cache_command, cache_peers, leave_command
from reference_nodes.cli.asking import open_asker
from reference_nodes.cli.cache_option import cache_settings
from reference_nodes.cli.engine_report import loaded_rows
from reference_nodes.cli.main import main, make_parser
from reference_nodes.cluster.status_view import StatusView
from reference_nodes.control.cache_consent import with_owner_caching
from reference_nodes.disk_cache import files, store
from reference_nodes.display.overview import _disk_cache
from reference_nodes.http.completion.request import read_chat
from reference_nodes.network.known_addresses import KnownAddresses, save_known
from reference_nodes.node import open_node
from reference_nodes.status import status_document
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.branches import branch_points
from reference_nodes.text.prompt.build import prompt_of
from reference_nodes.text.response.stream import open_answer
from reference_nodes.text.vocabulary import Vocabulary
from reference_nodes.trust import TrustError
from reference_nodes.trust.authority import issue
from reference_nodes.trust.identity import new_key, save_identity, spki_of
from reference_nodes.trust.members import Member, remember
from tests.support.http_node import write_tool_model
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.waiting import until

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
    return cache_settings(make_parser([command]).parse_args([command, *options]), managed=command == "up")


async def ask(client, node, request):
    """Send a request through ``client``, wait for the writes of ``node``, and return the cached tokens."""
    async with open_answer(client, Target("mine", Vocabulary(node.config.target), 512, True), request) as answer:
        async for _ in answer:
            pass
    (verifier,) = node.verifiers
    while verifier.sessions or verifier.tiers._saves or not verifier.tiers.disk.idle:
        await trio.lowlevel.checkpoint()
    return answer.cached


async def cached_tokens(config, request):
    """Start the node, and send one request. Return the cached tokens and the status."""
    async with open_node(config) as node:
        return await ask(node, node, request), status_document(node)["disk_cache"]


def member(testbed, name, **limits):
    """Return an identity on another machine."""
    key = new_key()
    certificate = issue(testbed.cluster, spki_of(key.public_key()), name, **limits)
    return save_identity(testbed.home / "laptop", name, key, certificate, testbed.cluster.certificate)


async def clear(testbed, address, capsys):
    """Run the command on that machine. Return its exit status and its report on the node."""
    words = ["cache", "clear", "--json", "--home", str(testbed.home / "laptop"), "--peer", address]
    status = await trio.to_thread.run_sync(cache_command.run, make_parser(["cache"]).parse_args(words))
    (machine,) = json.loads(capsys.readouterr().out)["machines"]
    return status, machine


def up_config(testbed, model):
    return testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER, target=model, **settings("up"))


@in_trio
async def test_only_consenting_requests_of_the_owner_outlast_a_restart(testbed, model):
    config = up_config(testbed, model)
    request = read_chat(BODY)
    for other in (
        replace(request, caller=Caller("guest", b"g" * 32)),
        read_chat(BODY | {"prompt_cache_retention": "in_memory"}),
    ):
        await cached_tokens(config, other)
    await cached_tokens(replace(config, allows_disk=False), request)
    assert files.total_size(testbed.home) == 0
    assert (await cached_tokens(config, request))[0] == 0
    cached, status = await cached_tokens(config, request)
    assert (cached, status["hit_tokens"]) == (316, 5 * 64)  # The fifth block ends with the system prompt.
    assert "hits: 2, tokens read: 320" in next(_disk_cache(StatusView(status)))
    assert (await cached_tokens(config, replace(request, cache_salt="other")))[0] == 0
    async with open_node(replace(config, **settings("up", "--disk-cache", "off"))):
        while files.total_size(testbed.home):
            await trio.lowlevel.checkpoint()


@pytest.mark.parametrize(
    "words",
    ["cache clear --no-mdns", "cache clear --local", "rm mine --force", "leave --force --no-mdns"],
)
def test_commands_delete_the_cache(testbed, model, words, capsys):
    def size():
        capsys.readouterr()
        assert main(["cache", "--json"]) == 0
        return json.loads(capsys.readouterr().out)["bytes"]

    _, status = trio.run(cached_tokens, up_config(testbed, model), read_chat(BODY))
    assert size() == status["bytes"] > 0
    assert main(words.split()) == 0
    assert size() == 0


@pytest.mark.parametrize("roles", [None, [Role.CLIENT]])
@in_trio
async def test_clear_deletes_only_the_callers_prompts_on_another_machine(testbed, model, capsys, roles):
    identity = member(testbed, "default", roles=roles)
    member(testbed, "client", roles=roles, client_of=identity.node_id)
    requests = read_chat(BODY), read_chat(BODY | {"cache_salt": "a"})
    async with open_node(up_config(testbed, model)) as desktop:
        address = f"127.0.0.1:{desktop.port}"
        await ask(desktop, desktop, requests[0])
        own = files.total_size(testbed.home)
        async with open_node(
            testbed.config(Role.CLIENT, identity=identity, peers=(address,), allows_disk=True)
        ) as laptop:
            for _ in range(2):
                assert [await ask(laptop, desktop, request) for request in requests] == [0, 0]
                status, machine = await clear(testbed, address, capsys)
                assert (status, machine["freed"], files.total_size(testbed.home)) == (0, 2 * own, own)
        assert await ask(desktop, desktop, requests[0]) > 256


@in_trio
async def test_restricted_member_cannot_clear_others_prompts(testbed, model):
    client, drafter = (member(testbed, role.name, roles=[role]) for role in (Role.CLIENT, Role.DRAFTER))
    async with open_node(up_config(testbed, model)) as node:
        await ask(node, node, read_chat(BODY))
        for identity, named in ((client, node.node_id), (drafter, drafter.node_id), (client, b"x")):
            async with open_asker(f"127.0.0.1:{node.port}", identity) as asker:
                assert (await asker.clear_cache([identity.node_id, named])).error
        assert files.total_size(testbed.home) > 0


@in_trio
async def test_clear_names_older_and_stopped_machines(testbed, capsys, monkeypatch):
    member(testbed, "client")
    features = assembly.features_of
    monkeypatch.setattr(assembly, "features_of", lambda *given: tuple(sorted({*features(*given)} - {Feature.CLEARING})))
    async with open_node(testbed.config(Role.VERIFIER)) as node:
        status, machine = await clear(testbed, f"127.0.0.1:{node.port}", capsys)
    assert (status, machine["machine"]) == (1, "node1") and "version" in machine["error"]
    monkeypatch.setattr(cache_peers, "known_members", lambda _: {"its id": "desktop"})
    args = make_parser(["cache"]).parse_args(["cache", "clear", "--no-mdns", "--home", str(testbed.home / "laptop")])
    assert await trio.to_thread.run_sync(cache_command.run, args) == 1
    assert "not cleared on desktop" in capsys.readouterr().out


async def run_on_laptop(testbed, capsys, address, *words):
    """Return the command's exit status, and the error of each machine by name."""
    capsys.readouterr()
    argv = [*words, "--json", "--no-mdns", "--peer", address, "--home", str(testbed.home / "laptop")]
    args = make_parser(argv).parse_args(argv)
    status = await trio.to_thread.run_sync({"cache": cache_command, "leave": leave_command}[words[0]].run, args)
    return status, {each["machine"]: each["error"] for each in json.loads(capsys.readouterr().out)["machines"]}


@pytest.mark.parametrize(("words", "status"), [(("cache", "clear"), 1), (("leave",), 0)])
@pytest.mark.parametrize("source", ["departed long ago", "met before a restart", "admitted"])
@in_trio
async def test_a_stopped_machine_that_only_a_peer_knows_is_named(testbed, capsys, monkeypatch, words, status, source):
    monkeypatch.setattr("reference_nodes.status.DEPARTED_S", 0)
    member(testbed, "client")
    server = testbed.identity()
    config = testbed.config(Role.LEADER)
    if source == "met before a restart":
        save_known(config.identity.directory, KnownAddresses(nodes={node_id_text(server.node_id): ("127.0.0.1:1",)}))
    elif source == "admitted":
        remember(testbed.cluster, Member(server.node_id, None, "server", "", ""))
    async with open_node(config) as desktop:
        address = f"127.0.0.1:{desktop.port}"
        if source == "departed long ago":
            async with open_node(testbed.config(Role.VERIFIER, identity=server, peers=(address,))):
                await desktop.wait_for(Role.VERIFIER)
            await until(lambda: desktop.peers.departed)
        found, errors = await run_on_laptop(testbed, capsys, address, *words)
    assert found == status
    assert sorted(map(bool, errors.values())) == [False, True]


@in_trio
async def test_leave_deletes_the_prompts_on_another_machine(testbed, model, capsys):
    identity = member(testbed, "default")
    member(testbed, "client", client_of=identity.node_id)
    async with open_node(up_config(testbed, model)) as desktop:
        address = f"127.0.0.1:{desktop.port}"
        config = testbed.config(Role.CLIENT, identity=identity, peers=(address,), allows_disk=True)
        async with open_node(config) as laptop:
            await ask(laptop, desktop, read_chat(BODY))
        assert files.total_size(testbed.home) > 0
        status, errors = await run_on_laptop(testbed, capsys, address, "leave")
    assert (status, [*errors.values()], files.total_size(testbed.home)) == (0, [None], 0)


def test_a_machine_that_can_no_longer_ask_leaves_and_names_the_others(testbed, capsys, monkeypatch):
    def expired(self):
        raise TrustError("the certificate has expired.")

    identity = member(testbed, "default")
    save_known(identity.directory, KnownAddresses(nodes={"desktop": ()}))
    monkeypatch.setattr(type(identity), "check_validity", expired)
    assert main(["leave", "--no-mdns", "--home", str(testbed.home / "laptop")]) == 0
    output = capsys.readouterr().out
    assert "not cleared on desktop: the certificate has expired." in output and "`dsdp cache clear --local`" in output


@in_trio
async def test_startup_and_status_report_a_full_disk(testbed, model, monkeypatch):
    monkeypatch.setattr(store, "RESERVED_BYTES", 10**18)
    async with open_node(up_config(testbed, model)) as node:
        assert "free space" in loaded_rows(node)["cache"]
        await ask(node, node, read_chat(BODY))
        assert "free space" in next(_disk_cache(StatusView(status_document(node)["disk_cache"])))


def test_status_reports_a_used_up_write_budget(testbed, model):
    config = replace(up_config(testbed, model), **settings("up", "--disk-cache-writes", "0.001MB"))
    _, status = trio.run(cached_tokens, config, read_chat(BODY))
    assert len([*testbed.home.rglob("*.kv")]) == 1
    assert "write budget" in [*_disk_cache(StatusView(status))][-1]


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

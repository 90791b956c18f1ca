"""Several nodes use one data directory: on one machine, or on machines that share it."""

import socket

import pytest

from dsdproto.registry import Role
from reference_nodes.cli import up_command, up_start
from reference_nodes.cli.limit_options import with_limits
from reference_nodes.cli.main import make_parser
from reference_nodes.cli.options import resolve_name
from reference_nodes.cli.up_siblings import mark
from reference_nodes.config import NodeConfig
from reference_nodes.control.options import change_options, read_options
from reference_nodes.joining.join import join
from reference_nodes.local.pid_file import NAMESPACE_FILE, NodeNotLocal, hold_pid_file
from reference_nodes.paths import CLIENT_NAME, DEFAULT_NAME, AlreadyThere, default_node, node_dir
from reference_nodes.trust import begin, create_identity, load_identity
from tests.nodes.trust.join_offers import open_join_offer
from tests.support.live_nodes import in_trio


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """A cluster whose first node is running."""
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    cluster, first = begin(tmp_path, "dsdp", DEFAULT_NAME)
    create_identity(cluster, tmp_path, CLIENT_NAME)
    with hold_pid_file(first.directory):
        yield cluster


def parse(*words):
    args = make_parser().parse_args(words)
    resolve_name(args)
    return args


def started_with(monkeypatch, *words):
    """Run `dsdp up` without a node, and return its final arguments."""
    args = parse("up", *words)
    monkeypatch.setattr(up_command, "start", lambda args, http, commit: commit())
    node_dir(up_command.home_of(args), args.name).mkdir(exist_ok=True)
    up_command.run(args)
    return args


def move_to_another_host(home, monkeypatch):
    (node_dir(home) / NAMESPACE_FILE).write_text("another boot\none\n")
    monkeypatch.setattr(socket, "gethostname", lambda: "two")


def certificates(home):
    return [load_identity(home, name).certificate for name in (DEFAULT_NAME, CLIENT_NAME)]


@in_trio
async def test_join_of_a_second_node_changes_no_other_certificate(cluster, tmp_path):
    before = certificates(tmp_path)
    async with open_join_offer(cluster, roles=frozenset({Role.DRAFTER})) as (token, _):
        await join(token, tmp_path, "second")
    assert certificates(tmp_path) == before


@in_trio
async def test_join_does_not_restrict_a_running_node(cluster, tmp_path):
    before = certificates(tmp_path)
    async with open_join_offer(cluster, roles=frozenset({Role.DRAFTER})) as (token, _):
        with pytest.raises(AlreadyThere):
            await join(token, tmp_path)
    assert certificates(tmp_path) == before


@in_trio
async def test_join_from_a_shared_home_is_refused_before_the_token_is_used(cluster, tmp_path, monkeypatch):
    before = certificates(tmp_path)
    move_to_another_host(tmp_path, monkeypatch)
    async with open_join_offer(cluster) as (token, _):
        with pytest.raises(AlreadyThere, match="--name"):
            await join(token, tmp_path)
        await join(token, tmp_path, "two")
    assert certificates(tmp_path) == before


def test_up_in_a_shared_home_names_the_node_after_its_host(cluster, tmp_path, monkeypatch):
    move_to_another_host(tmp_path, monkeypatch)
    with pytest.raises(NodeNotLocal, match="join token"):
        up_start._is_running(node_dir(tmp_path))
    args = parse("up", "TOKEN")
    assert args.name == "two"
    create_identity(cluster, tmp_path, args.name)
    mark(args, additional=True)
    assert parse("up").name == parse("up", "TOKEN").name == parse("stop").name == "two"
    monkeypatch.setattr(socket, "gethostname", lambda: "one")
    assert default_node(tmp_path) == DEFAULT_NAME


@pytest.mark.parametrize(("words", "first"), [((), False), (("--model", "tm-1:s=2"), True)])
def test_second_node_follows_the_cluster_unless_it_gets_its_own_model(cluster, monkeypatch, words, first):
    assert up_start.settings_of(started_with(monkeypatch, "--name", "second", *words)).first == first
    assert up_start.settings_of(started_with(monkeypatch)).first


def test_second_node_gets_and_saves_other_ports(cluster, tmp_path, monkeypatch):
    create_identity(cluster, tmp_path, "second")
    started_with(monkeypatch, "--name", "second")
    assert read_options(node_dir(tmp_path, "second")) == {"port": 7181, "http": "7190"}
    with hold_pid_file(node_dir(tmp_path, "second")):
        assert started_with(monkeypatch, "--name", "third", "--no-http").port == 7191
    change_options(node_dir(tmp_path), {"port": 9000})
    assert started_with(monkeypatch, "--name", "fourth").port == 7171


def test_up_takes_and_saves_the_limits_of_serve(cluster, monkeypatch):
    words = "--max-sessions", "3", "--max-wait", "7", "--credit", "9", "--log", "info"
    started_with(monkeypatch, *words)
    restarted = started_with(monkeypatch)
    config = with_limits(NodeConfig((), None), restarted)
    assert config == with_limits(NodeConfig((), None), parse("serve", *words))
    assert (config.leader.max_sessions, config.max_verified, config.max_wait, config.leader.credit) == (3, 3, 7, 9)
    assert restarted.log == "info"

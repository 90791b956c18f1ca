"""Commands find a service's node, admin URL and model cache."""

import errno
import os
import subprocess
import sys
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from unittest.mock import Mock

import pytest
import trio

from dsdproto.registry import Role
from reference_nodes.cli.main import main, make_parser
from reference_nodes.cli.options import resolve_name
from reference_nodes.cli.serve_command import tell_ready
from reference_nodes.cli.service_cache import service_cache
from reference_nodes.cli.serving import serve
from reference_nodes.http import HttpOptions
from reference_nodes.node import NodeConfig
from reference_nodes.trust import begin
from tests.support.live_nodes import in_trio


@in_trio
async def test_a_named_service_with_a_full_log_can_be_administered(tmp_path, capsys):
    _, identity = begin(tmp_path, "dsdp", "laptop")
    full = Mock(write=Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    send, started = trio.open_memory_channel(1)

    def ready(node, server):
        tell_ready(node, server, False, unattended=True)
        send.send_nowait(server)

    config = NodeConfig((Role.CLIENT,), identity)
    async with trio.open_nursery() as nursery:
        with redirect_stdout(full), redirect_stderr(full):
            nursery.start_soon(partial(serve, config, HttpOptions(0), ready, command="serve", as_json=False))
            server = await started.receive()
        assert full.write.called
        assert main(["url", "--home", str(tmp_path)]) == 0
        assert capsys.readouterr().out == f"{server.page}\n"
        assert sys.platform == "win32" or (identity.directory / "node.admin").stat().st_mode & 0o077 == 0
        nursery.cancel_scope.cancel()
    assert main(["url", "--home", str(tmp_path)]) == 1


@pytest.mark.parametrize(
    ("nodes", "command", "expected"),
    [
        ("", "up", "default"),
        ("client laptop .partial", "up", "laptop"),
        ("client laptop", "stop", "laptop"),
        ("client laptop", "doctor", "laptop"),
        ("default laptop", "up", "default"),
        ("laptop", "up --name default", "default"),
        ("laptop", "join TOKEN", "default"),
    ],
)
def test_commands_default_to_the_only_node(tmp_path, nodes, command, expected):
    for name in nodes.split():
        (tmp_path / "nodes" / name).mkdir(parents=True)
    words = [*command.split(), "--home", str(tmp_path)]
    args = make_parser(words[:1]).parse_args(words)
    resolve_name(args)
    assert args.name == expected


def test_up_creates_no_cluster_beside_several_nodes(tmp_path, capsys):
    for name in "ab":
        (tmp_path / "nodes" / name).mkdir(parents=True)
    assert main(["up", "--home", str(tmp_path), "--interface", "127.0.0.1", "--model", "tm-1"]) == 2
    assert "--name: a, b" in capsys.readouterr().err


def test_pull_uses_the_cache_of_the_service(tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    monkeypatch.setenv("HF_HOME", str(tmp_path / "huggingface"))
    monkeypatch.delenv("HF_HUB_CACHE", raising=False)
    with service_cache():
        monkeypatch.delenv("HF_HOME")
    script = """
from reference_nodes.cli import main, pull_command
def run(args):
    from huggingface_hub import constants
    print(constants.HF_HUB_CACHE)
pull_command.run = run
main.main(["pull"])
"""
    printed = subprocess.check_output([sys.executable, "-c", script], text=True)
    assert printed.strip() == str(tmp_path / "huggingface/hub")


@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="needs root")
def test_the_service_owns_what_root_downloads_but_no_link_target(tmp_path, monkeypatch):
    cache = tmp_path / "home/huggingface"
    cache.mkdir(parents=True)
    os.chown(cache.parent, 1234, 1234)
    monkeypatch.setenv("DSDP_HOME", str(cache.parent))
    with service_cache():
        for path in (cache / "weights", tmp_path / "soft", tmp_path / "hard"):
            path.touch()
        (cache / "soft").symlink_to(tmp_path / "soft")
        (cache / "hard").hardlink_to(tmp_path / "hard")
        (cache.parent / "models").symlink_to(tmp_path)
    assert [(cache / name).stat().st_uid for name in (".", "weights", "soft", "hard")] == [1234, 1234, 0, 0]

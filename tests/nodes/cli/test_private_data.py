"""`dsdp cache clear` and `dsdp leave` empty every store of prompts, and no log gets a secret."""

import json
import shutil
import subprocess
from contextlib import closing

import httpx
import pytest
import trio

from dsdpmodels.base import ModelError
from dsdpmodels.files.models_store import locate
from dsdproto.commit.records import Forgotten, Founded
from dsdproto.registry import Role
from dsdproto.wire.codec import encode_payload
from reference_nodes.cli.main import main
from reference_nodes.http import HttpOptions, serve_http
from reference_nodes.local.pid_file import hold_pid_file
from reference_nodes.node import open_node
from reference_nodes.text.images.encoding import image_pool
from reference_nodes.trust import begin
from reference_nodes.votes.store import open_votes
from tests.support.live_nodes import TARGET, LiveCluster, contract, in_trio
from tests.support.ports import free_ports
from tests.support.processes import DSDP, spawn


def store_vote(identity):
    """Leave a session in a voter's journal, and return the bytes of its request."""
    record = Founded(session=b"s" * 16, contract=contract(60), group=identity.node_id)
    with closing(open_votes(identity.directory, identity.node_id)) as journal:
        journal.load()
        journal.append([(Role.VOTER, record)])
    return encode_payload(record)


def files_with(home, secret):
    return [path.name for path in home.rglob("*") if path.is_file() and secret in path.read_bytes()]


@pytest.mark.parametrize("words", ["cache clear --no-mdns", "cache clear --local", "leave --no-mdns"])
def test_files_are_cleared_without_a_node(tmp_path, words):
    _, identity = begin(tmp_path, "dsdp", "default")
    request = store_vote(identity)
    shutil.copytree(identity.directory, tmp_path / "former/earlier/nodes/default")
    (tmp_path / "chat-history").write_text("+my diagnosis\n")
    assert files_with(tmp_path, request) == ["votes.db"] * 2
    assert main([*words.split(), "--home", str(tmp_path)]) == 0
    assert files_with(tmp_path, request) == files_with(tmp_path, b"my diagnosis") == []
    for path in tmp_path.rglob("votes.db"):  # The voter must still refuse that session.
        with closing(open_votes(path.parent, identity.node_id)) as journal:
            assert journal.load() == [Forgotten(session=b"s" * 16)]


def test_a_running_voter_leaves_no_discarded_prompt_in_its_files(tmp_path):
    _, identity = begin(tmp_path, "dsdp", "default")
    request = store_vote(identity)
    with closing(open_votes(identity.directory, identity.node_id)) as journal:
        (record,) = journal.load()
        assert main(["cache", "clear", "--local", "--home", str(tmp_path)]) == 0
        assert files_with(tmp_path, request), "the voter keeps it for its retention time"
        journal.append([(Role.VOTER, Forgotten(session=record.session))])
        assert files_with(tmp_path, request) == []


def test_a_store_that_cannot_be_cleared_is_named_and_the_others_are_cleared(tmp_path, capsys):
    _, identity = begin(tmp_path, "dsdp", "default")
    request = store_vote(identity)
    (tmp_path / "chat-history").mkdir()
    assert main(["cache", "clear", "--local", "--home", str(tmp_path)]) == 1
    assert "cannot clear the input history" in capsys.readouterr().out
    assert files_with(tmp_path, request) == []


def test_a_local_node_that_cannot_be_reached_is_named(tmp_path, capsys):
    _, identity = begin(tmp_path, "dsdp", "default")
    with hold_pid_file(identity.directory):
        assert main(["cache", "clear", "--no-mdns", "--home", str(tmp_path)]) == 1
    assert "not cleared on default: it did not respond" in capsys.readouterr().out


@in_trio
async def test_clear_empties_what_the_node_keeps_for_its_callers(tmp_path):
    testbed = LiveCluster.create(tmp_path)
    client = testbed.identity()
    async with open_node(testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER, target=TARGET)) as node:
        server = await node.nursery.start(serve_http, node, HttpOptions(port=0))
        async with httpx.AsyncClient(base_url=server.address, trust_env=False, timeout=60) as http:
            first = (await http.post("/v1/responses", json={"input": "Hi", "max_output_tokens": 16})).json()
            chat = await http.post(
                "/dsdp/chat", json={"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2}
            )
            name = json.loads(chat.text.partition("\n")[0].removeprefix("data: "))["answer"]
            image_pool(node)._store("key", ModelError(), 600)

            async def stored():
                body = {"input": "And?", "previous_response_id": first["id"], "store": False, "max_output_tokens": 16}
                replies = await http.post("/v1/responses", json=body), await http.get(f"/dsdp/chat/{name}")
                return [*(reply.status_code for reply in replies), len(image_pool(node)._cache)]

            assert await stored() == [200, 200, 1]
            where = ["--home", str(tmp_path), "--name", client.name, "--peer", node.address]
            assert await trio.to_thread.run_sync(main, ["cache", "clear", *where]) == 0
            assert await stored() == [400, 404, 0]


@pytest.mark.parametrize("command", ["up --public-url https://llm.example.com", "serve --roles leader,verifier"])
def test_a_log_has_no_admin_key_or_guest_url(tmp_path, monkeypatch, capsys, command):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    assert main(["init"]) == 0
    ports = free_ports(4)
    options = ["--model", TARGET, "--interface", "127.0.0.1", "--no-mdns", "--port", ports[0], "--http", ports[3]]
    with spawn([*DSDP, *command.split(), *map(str, options)], stderr=subprocess.STDOUT, text=True) as node:
        log = ""
        while "dsdp url" not in log:
            line = node.stdout.readline()
            assert line, log
            log += line
        secrets = [path.read_text().rpartition("=")[2].strip() for path in tmp_path.glob("nodes/*/node.[ag]*")]
        node.terminate()
        log += node.stdout.read()
    assert len(secrets) == (2 if command.startswith("up") else 1)
    assert not [secret for secret in secrets if secret in log]


def test_a_password_does_not_become_part_of_a_draft_servers_name():
    with pytest.raises(ModelError, match="DSDP_DRAFT_KEY") as refused:
        locate("http://user:hunter2@127.0.0.1:8080")
    assert "hunter2" not in str(refused.value)

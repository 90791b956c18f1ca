"""`dsdp bench http URL...`, against nodes that the tests start."""

import json
import socket
from functools import partial

import pytest

from dsdplab.bench import _machine_load, _servers
from dsdplab.bench._servers import Server, parse_server, scaled_seconds
from dsdplab.bench.http_client import ChatConnection, NoAnswer, TimedResponse, read_event
from reference_nodes.cli.main import main
from reference_nodes.errors import UsageError
from tests.support.http_node import http_server
from tests.support.live_nodes import TARGET

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    with (
        http_server(tmp_path_factory.mktemp("one"), TARGET) as one,
        http_server(tmp_path_factory.mktemp("two"), TARGET) as two,
    ):
        yield one.address, two.address


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(_servers, "SETTLE_S", 0)
    monkeypatch.setattr(_machine_load, "IDLE_SAMPLE_S", 0)


def test_servers_take_turns_on_the_same_uncached_requests(urls, monkeypatch, capsys):
    sent = []
    ask = ChatConnection.ask

    async def record(connection, **fields):
        sent.append((connection._url.geturl(), json.dumps(fields["messages"])))
        return await ask(connection, **fields)

    monkeypatch.setattr(ChatConnection, "ask", record)
    monkeypatch.setattr(_machine_load, "_other_seconds", lambda: 1000.0 * len(sent))  # The servers' own work.
    monkeypatch.setattr(_servers, "DOCUMENT_CHARACTERS", 200)
    monkeypatch.setattr(_servers, "_random_tag", map("({}) ".format, range(100)).__next__)
    servers = f"a={urls[0]}", f"b={urls[1]}/v1/#{TARGET}"
    assert main(["bench", "http", *servers, "--max-tokens", "4", "--system", "Be brief.", "--json"]) == 0
    assert all(json.loads(text)[0] == {"role": "system", "content": "Be brief."} for _, text in sent)
    report = json.loads(capsys.readouterr().out)
    assert report["machine_load"]["fit_to_publish"]
    counts = {"chat": 6, "sampled": 6, "document": 2, "follow-up": 2, "users": 8}
    found = [(row["workload"], row["server"], row["tokens"]) for row in report["results"]]
    assert found == [(workload, name, 4 * count) for workload, count in counts.items() for name in "ab"]
    one, two = (sorted(text for to, text in sent if to == url) for url in urls)
    assert one == two == sorted(set(one))
    assert [urls.index(to) for to, _ in sent[2:6]] == [0, 1, 1, 0]
    assert "follow-up, b" in _servers.servers_text(report)


def test_time_is_scaled_to_a_fixed_length():
    assert scaled_seconds(TimedResponse("text", first=2.0, seconds=3.0, num_tokens=11), 31) == 5.0


def test_unreachable_server_and_unknown_model_are_explained(urls, capsys):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert main(["bench", "http", f"http://127.0.0.1:{closed.getsockname()[1]}"]) == 1
    assert "cannot connect" in capsys.readouterr().err
    assert main(["bench", "http", f"{urls[0]}#absent"]) == 1
    assert "model_not_found" in capsys.readouterr().err


def test_conflicting_arguments_are_rejected(urls):
    for words in ([urls[0]] * 2, [urls[0], "--chats", "2"], [urls[0], "--max-tokens", "1"], ["--workload", "chat"]):
        assert main(["bench", "http", *words]) == 2
    assert main(["bench", "http", "--system", "Be brief."]) == 2


def test_parse_server():
    assert parse_server("http://[::1]:1/api/v1#a=b") == Server("[::1]:1", "http://[::1]:1/api", "a=b")
    for text in ("", "a=8080", "https://host", "http://host:port", "http://[", "http://key@host", "http://host/a b"):
        with pytest.raises(UsageError):
            parse_server(text)


def test_reasoning_counts_as_output():
    assert read_event(b'data:{"choices": [{"delta": {"reasoning": "hm"}}], "usage": null}\r') == ("hm", 0)


@pytest.mark.parametrize("event", [b"{", b'{"choices": [1]}', b'{"usage": {"completion_tokens": []}}', b'{"error": 1}'])
def test_invalid_events_are_errors(event):
    with pytest.raises(NoAnswer):
        read_event(b"data: " + event)


def test_agent_turns_extend_one_chat(urls, monkeypatch, capsys):
    monkeypatch.setattr(_servers, "first_turn", partial(_servers.first_turn, characters=100))
    assert main(["bench", "http", urls[0], "--workload", "agent", "--repeat", "1", "--max-tokens", "4", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["results"]
    assert [(row["workload"], row["requests"]) for row in rows] == [("agent", 1), ("tool result", 2)]

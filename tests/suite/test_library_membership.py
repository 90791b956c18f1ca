"""Programs that use the Go and JavaScript libraries stay members of a changing cluster."""

import json
import os
import re
import signal
from datetime import datetime, timedelta
from itertools import count

import httpx
import pytest

from reference_nodes.trust.certificates import utc_now
from reference_nodes.trust.home import local_identities
from tests.support.faketime import needs_faketime, use_faketime
from tests.support.libraries import LANGUAGES, TOKEN, build, needs_toolchains, program_source, start_cluster
from tests.support.libraries import start as start
from tests.support.live_nodes import TARGET
from tests.support.ports import free_ports
from tests.support.waiting import block_until

pytestmark = [pytest.mark.slow, needs_toolchains]
GO_CLOCK = """package node
import ("fmt"; "os"; "time")
func init() {
	wallClock = func() time.Time {
		days := 0
		text, _ := os.ReadFile("clock")
		fmt.Sscanf(string(text), "%dd", &days)
		return time.Now().Add(time.Duration(days) * 24 * time.Hour)
	}
}"""
"""Go does not use the C library's clock, so this is compiled into the package in place of libfaketime."""


@pytest.fixture
def programs(tmp_path):
    return [build(language, program_source(language, "member"), tmp_path, GO_CLOCK) for language in LANGUAGES]


def statuses(member, since=0):
    assert not member.over, "".join(member.lines)
    return [json.loads(line) for line in member.lines[since:] if line.startswith("{")]


def reports(member):
    return [line for line in member.lines if not line.startswith("{")]


def wait_for_status(members, condition):
    """Wait until each member prints a new status that meets the condition."""
    for member, since in [(each, len(each.lines)) for each in members]:
        try:
            block_until(lambda member=member, since=since: any(map(condition, statuses(member, since))))
        except AssertionError:
            pytest.fail(f"{member.line}:\n{''.join(dict.fromkeys(member.lines))[-3000:]}")


def wait_for_leaders(members, *ports):
    wait_for_status(members, lambda status: {int(x.rpartition(":")[2]) for x in status["leaders"]} == set(ports))


def expiry(status):
    return datetime.fromisoformat(status["expires"])


def tokens_of(terminal):
    """Yield each token that a command prints."""
    for index in count():
        yield block_until(lambda index=index: re.findall(TOKEN, "".join(terminal.lines))[index:])[0]


@needs_faketime
def test_two_years_a_moved_node_and_a_lost_first_machine(programs, start, tmp_path, monkeypatch):
    def set_day(day):
        (tmp_path / "next").write_text(f"+{day}d\n")
        (tmp_path / "next").replace(tmp_path / "clock")
        return utc_now() + timedelta(day)

    def check_drafts(home, peer):
        """A new sidecar needs a new TLS handshake at an address that only ``peer`` knows."""
        (port,) = free_ports(1)
        options = (f"--model={TARGET}", "--http=0", f"--port={port}", f"--peer=127.0.0.1:{peer}")
        sidecar = start("dsdp", "sidecar", *options, home=home)
        with httpx.Client(base_url=sidecar.wait_for_output(r'(http://[^"]+)'), timeout=90, trust_env=False) as http:
            wait_for_status(drafters, lambda status: f"127.0.0.1:{port}" in status["leaders"])
            for marker in (1, 2):
                request = http.post("/begin", json={"prompt": [marker, 7], "max_tokens": 9}).json()["id"]
                body = {"requests": [{"id": request, "position": 2, "tokens": []}], "wait_ms": 10_000}
                assert http.post("/step", json=body).json()["results"][0]["drafts"][:1] == [8]
        wait_for_status(clients, lambda status: f"127.0.0.1:{port}" in status["leaders"] and status["tokens"])
        sidecar.close()

    set_day(0)
    use_faketime(monkeypatch, tmp_path / "clock")
    monkeypatch.setenv("FAKETIME_NO_CACHE", "1")
    first, first_port, _ = start_cluster(start)
    tokens = tokens_of(first)
    drafters = [start(*program, next(tokens), "drafter") for program in programs]
    clients = [start(*program, next(tokens), "client") for program in programs]
    second, second_port, _ = start_cluster(start, next(tokens), home="second")
    wait_for_leaders(drafters + clients, first_port, second_port)

    for day in (340, 680, 731):
        now = set_day(day)
        for home in (tmp_path / "home", tmp_path / "second"):
            block_until(lambda home=home, now=now: not any(x.expires_soon(now) for x in local_identities(home)))
        if day == 731:  # The clients were off when their certificates expired.
            clients = [start(*program, "", "client") for program in programs]
        wait_for_status(drafters + clients, lambda status, now=now: expiry(status) > now + timedelta(300))
        token = start("dsdp", "token", "--host=127.0.0.1").wait_for_output(TOKEN)
        start("dsdp", "join", token, home=f"engine-{day}").wait_for_exit()
        check_drafts(f"engine-{day}", first_port)
        while day == 340 and clients:
            clients.pop().close()

    second.interrupt()
    _, moved_port, _ = start_cluster(start, home="second")
    wait_for_leaders(drafters + clients, first_port, moved_port)
    first.close()
    check_drafts("engine-731", moved_port)
    for drafter in drafters:
        assert reports(drafter) == [], "nothing was worth reporting"
        drafter.close()
    drafters = [start(*program, "", "drafter") for program in programs]
    check_drafts("engine-731", moved_port)

    for day, code in ((1035, "EXPIRING"), (1050, "EXPIRED")):
        set_day(day)
        for drafter in drafters:
            drafter.wait_for_output(f"reported {code} .*first machine")


def test_new_token_replaces_a_lost_address_and_a_spent_one_is_harmless(programs, start):
    members, spent = [], []
    for _ in range(2):
        node, port, _ = start_cluster(start)
        for member in members:
            member.wait_for_output("reported UNREACHABLE")
            member.close()
        for program, token in zip(programs, spent):
            member = start(*program, token, "drafter")
            assert member.wait_for_output(r"reported (\w+)") == "UNREACHABLE"
            member.close()
        tokens = tokens_of(node)
        members = []
        for program in programs:
            spent.append(next(tokens))
            members.append(start(*program, spent[-1], "drafter"))
        wait_for_leaders(members, port)
        node.interrupt()
    for program, token in zip(programs, spent):
        start(*program, token, "drafter").wait_for_output("reported .*using the stored identity")


def test_member_that_slept_reconnects_without_a_report(programs, start):
    """It also retries the address of a machine that has left, which fails before the new link is ready."""
    node, port, _ = start_cluster(start)
    tokens = tokens_of(node)
    drafters = [start(*program, next(tokens), "drafter") for program in programs]
    departed, departed_port, _ = start_cluster(start, next(tokens), home="departed")
    wait_for_leaders(drafters, port, departed_port)
    departed.close()
    for _ in range(10):  # Meanwhile, the first attempts at that address fail.
        wait_for_leaders(drafters, port)
    num_lost = block_until(lambda: "".join(node.lines).count('"unlinked"'))
    for drafter in drafters:
        os.kill(drafter.pid, signal.SIGSTOP)
    block_until(lambda: "".join(node.lines).count('"unlinked"') >= num_lost + len(drafters))
    num_links = "".join(node.lines).count('"linked"')
    for drafter in drafters:
        os.kill(drafter.pid, signal.SIGCONT)
    block_until(lambda: "".join(node.lines).count('"linked"') >= num_links + len(drafters))
    wait_for_leaders(drafters, port)
    assert [line for drafter in drafters for line in reports(drafter)] == []


def test_restricted_token_for_dsdp_serve(programs, start):
    (port,) = free_ports(1)
    start("dsdp", "init").wait_for_exit()
    start("dsdp", "serve", "--roles=leader,verifier", f"--model={TARGET}", f"--port={port}").wait_for_output('"ready"')
    tokens = tokens_of(start("dsdp", "token", "--roles=drafter", "--count=4", "--host=127.0.0.1"))
    wait_for_leaders([start(*program, next(tokens), "drafter") for program in programs], port)
    for program in programs:
        start(*program, next(tokens), "client").wait_for_output("reported REFUSED .*client")


def test_fleet_token_over_a_websocket(programs, start):
    _, port, _ = start_cluster(start)
    command = start("dsdp", "token", "--fleet=2", "--lifetime=10", f"--advertise=ws://127.0.0.1:{port}")
    fleet = json.loads(command.wait_for_output(r"\{.*\}"))
    clients = [start(*program, fleet["token"], "client") for program in programs]
    wait_for_leaders(clients, port)
    last = utc_now() + timedelta(seconds=10)
    wait_for_status(clients, lambda status: expiry(status) > last and status["leaders"] == [f"ws/127.0.0.1:{port}"])
    for client in clients:
        assert len({tuple(status["tokens"]) for status in statuses(client)}) > 1, "the default seed is random"
        client.close()
    last = utc_now() + timedelta(seconds=11)
    block_until(lambda: utc_now() > last)
    clients = [start(*program, fleet["token"], "client") for program in programs]
    wait_for_leaders(clients, port)
    start("dsdp", "revoke", "--fleet", fleet["fleet"]).wait_for_exit()
    for client in clients:
        client.wait_for_output("failed REVOKED")


def test_revocation_is_reported_once_and_can_be_undone(programs, start):
    node, port, _ = start_cluster(start)
    tokens = tokens_of(node)
    drafters = [start(*program, next(tokens), "drafter") for program in programs]
    wait_for_leaders(drafters, port)
    for language in LANGUAGES:
        start("dsdp", "revoke", f"{language}-drafter").wait_for_exit()
    wait_for_status(drafters, lambda status: status["problems"] and not status["leaders"])
    for language in LANGUAGES:
        start("dsdp", "revoke", "--undo", f"{language}-drafter").wait_for_exit()
    wait_for_status(drafters, lambda status: status["leaders"] and not status["problems"])
    for drafter in drafters:
        assert re.findall(r"reported (\w+)", "".join(drafter.lines)) == ["REVOKED"]


def test_revoked_leader_is_dropped(programs, start, tmp_path):
    """Unlike a reference node, the Go leader keeps running when it is revoked."""
    node, port, _ = start_cluster(start)
    tokens = tokens_of(node)
    (tmp_path / "leader").mkdir()
    build("go", program_source("go", "sessions"), tmp_path / "leader")
    address = start("leader/program", next(tokens)).wait_for_output(r"[\d.]+:\d+")
    for language, program in zip(LANGUAGES, programs):
        drafter = start(*program, next(tokens), "drafter")
        wait_for_leaders([drafter], port)
        drafter.close()
        file = tmp_path / f"{language}-drafter" / "identity.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | {"peers": [address, f"127.0.0.1:{port}"]}))
    drafters = [start(*program, "", "drafter") for program in programs]
    wait_for_status(drafters, lambda status: len(status["leaders"]) == 2)
    start("dsdp", "revoke", "go").wait_for_exit()
    wait_for_leaders(drafters, port)


@pytest.mark.parametrize("language", LANGUAGES)
def test_memory_is_flat_over_10000_sessions(language, start, tmp_path):
    """Sessions finish, are cancelled, or meet a failing model. Each round waits until no model call is left."""
    tokens = tokens_of(start_cluster(start)[0])
    command = build("go", program_source("go", "sessions"), tmp_path)
    leader = start(*command, next(tokens)).wait_for_output(r"[\d.]+:\d+")
    if language == "node":
        command = ["node", "--expose-gc", build("node", program_source("node", "sessions"), tmp_path)[1]]
    sizes = [int(line) for line in start(*command, next(tokens), leader).wait_for_exit().split()]
    print(language, sizes)
    assert len(sizes) >= 5
    assert sizes[-1] - sizes[1] < 100 * 2000 * (len(sizes) - 2), "over 100 bytes per session"

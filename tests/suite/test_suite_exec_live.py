"""Conformance level 3 through ``--exec``: the example runs every role, and start failures are reported."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from conformance.case import CASES, Case, load
from conformance.case import Rung as SuiteLevel
from conformance.door.exec import DRAFT, TARGET
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.examples.python.store import Store
from conformance.reach.pki import Authority, key_pem, pem
from conformance.runner import Options, Result, Runner
from conformance.verdict import Verdict
from dsdproto.commit.records import Forgotten, Promised
from dsdproto.registry import Role
from tests.support.processes import spawn

EXAMPLE_COMMAND = [sys.executable, "-m", "conformance.examples.python"]
SAMPLE_CASES = {
    "client": ("client/whole-stream", "client/byte-by-byte", "client-link/dials-and-works"),
    "drafter": ("drafter/coupled", "drafter/trees-and-scores", "drafter-link/certificate-self-signed"),
    "leader": ("leader/solo-warm", "leader/stop-token", "leader-link/tls-1-2"),
    "verifier": ("verifier/warm", "verifier/chain-right", "verifier-link/dials-an-expired-certificate"),
    "voter": ("voter/promise", "voter/resigned", "voter-link/hello-random"),
}  # fmt: skip


@pytest.fixture(scope="module")
def cases() -> dict[str, Case]:
    load()
    return {case.id: case for case in CASES if case.rung is SuiteLevel.LIVE}


def run(command: list[str], cases: list[Case]) -> dict[str, Result]:
    """Run the cases against an implementation with tripled timeouts, and return the results by case id."""
    with ExecAdapter(command) as adapter:
        results = Runner(adapter, Options(seed=1, jobs=4, patience=3.0)).run(cases)
    return {each.case.id: each for each in results}


@pytest.mark.slow
def test_example_runs_every_role(cases: dict[str, Case]) -> None:
    """A few cases of each role, side by side against one process; with ``-m slow`` all of them."""
    results = run(EXAMPLE_COMMAND, [cases[name] for names in SAMPLE_CASES.values() for name in names])
    wrong = {name: each.outcome for name, each in results.items() if each.outcome.verdict is not Verdict.PASS}
    assert not wrong


def test_live_cases_need_the_start_verb(cases: dict[str, Case], tmp_path: Path) -> None:
    path = tmp_path / "testee.py"
    path.write_text(
        "from conformance.examples.python import __main__\n"
        "described = __main__.describe({}) | {'supports': ['decode']}\n"
        "__main__.VERBS['describe'] = lambda request: described\n"
        "__main__.main()\n"
    )
    results = run([sys.executable, str(path)], [cases["voter/promise"]])
    assert results["voter/promise"].outcome.verdict is Verdict.UNSUPPORTED


def test_a_node_that_does_not_start_fails_its_cases(cases: dict[str, Case], tmp_path: Path) -> None:
    path = tmp_path / "testee.py"
    path.write_text(
        "from conformance.examples.python import __main__\n"
        "__main__.VERBS['start'] = lambda request: {'node': 'x'}\n"
        "__main__.main()\n"
    )
    outcome = run([sys.executable, str(path)], [cases["voter/promise"]])["voter/promise"].outcome
    assert outcome.verdict is Verdict.FAIL and "gave no address" in outcome.findings[0].said


def test_a_node_without_the_protocol_fails_its_cases(cases: dict[str, Case], tmp_path: Path) -> None:
    """The node stays silent without a shared protocol. That fails its cases, but does not abort the run."""
    path = tmp_path / "testee.py"
    path.write_text("from conformance.examples.python import __main__, links\nlinks.ALPN = 'h2'\n__main__.main()\n")
    results = run([sys.executable, str(path)], [cases["voter/promise"], cases["voter/resigned"]])
    for result in results.values():
        assert result.outcome.verdict is Verdict.FAIL and result.outcome.findings[0].clause in ("T-2", "C-3")


def test_cases_of_a_feature_are_for_nodes_that_have_it(cases: dict[str, Case], tmp_path: Path) -> None:
    path = tmp_path / "testee.py"
    path.write_text(
        "from conformance.examples.python import __main__, live\n"
        "hello = live.Hello\n"
        "live.Hello = lambda **fields: hello(**{**fields, 'features': (1, 3, 5)})\n"
        "__main__.main()\n"
    )
    (result,) = run([sys.executable, str(path)], [cases["verifier/follow"]]).values()
    assert result.outcome.verdict is Verdict.UNSUPPORTED and "FOLLOWERS" in result.outcome.reason


def test_nodes_of_one_implementation_interoperate(tmp_path: Path) -> None:
    """A client, a leader with verifier and voter, and a drafter, all started through the exec adapter."""
    authority = Authority.new(tmp_path)
    lines = iter(_start_requests(authority, tmp_path))

    def ask(request: dict) -> dict:
        assert child.stdin is not None and child.stdout is not None
        child.stdin.write(json.dumps({"id": 1, **request}).encode() + b"\n")
        child.stdin.flush()
        answer = json.loads(child.stdout.readline())
        assert "ok" in answer, answer
        return answer["ok"]

    with spawn(EXAMPLE_COMMAND, stdin=subprocess.PIPE) as child:
        target = ask(next(lines))
        drafter, client = next(lines), next(lines)
        for request in (drafter, client):
            request["peers"] = [target["address"]]
        ask(drafter)
        name = ask(client)["node"]
        sessions = ask({"verb": "stop", "node": name, "wait_ms": 20000})["sessions"]
        assert [each.get("finish") for each in sessions] == [2]
        assert len(sessions[0]["tokens"]) == 6
        ask({"verb": "reset"})
        child.stdin.close()
        assert child.wait(20) == 0
    kinds = [type(record).__name__ for record in Store(tmp_path / "store").records()]
    assert kinds[:2] == ["Founded", "Promised"] and "Accepted" in kinds


def _start_requests(authority: Authority, directory: Path) -> list[dict]:
    out = []
    for roles, config in (
        (["leader", "verifier", "voter"], {"target": TARGET, "group_size": 1, "store": str(directory / "store")}),
        (["drafter"], {"draft": DRAFT}),
        (["client"], {"target": TARGET, "session": {"max_tokens": 6, "seed": 42}}),
    ):
        identity = authority.identity(roles[0])
        parts = {
            "certificate": pem(identity.chain[0]).decode(),
            "key": key_pem(identity.key).decode(),
            "authority": pem(authority.certificate).decode(),
        }
        out.append({"verb": "start", "roles": roles, "listen": True, "peers": [], "identity": parts, "config": config})
    return out


def test_a_store_drops_a_record_that_was_cut_short(tmp_path: Path) -> None:
    store = Store(tmp_path)
    promised = Promised(session=bytes(16), view=3, model="m", profile=bytes(32), profile_text="", max_drafters=0)
    store.keep((Role.VOTER, promised))
    note = (tmp_path / "votes.synced").read_bytes()
    store.keep((Role.VOTER, Forgotten(session=bytes(16))))
    store.close()
    data = (tmp_path / "votes").read_bytes()
    (tmp_path / "votes").write_bytes(data[:-1])
    with pytest.raises(OSError, match="lost its end"):
        Store(tmp_path).records()
    (tmp_path / "votes.synced").write_bytes(note)  # This is what a crash in the middle of the write leaves.
    assert Store(tmp_path).records() == [promised]
    assert Store(tmp_path).records() == [promised], "the partial record is removed from the file"
    (tmp_path / "votes").write_bytes(data[:12] + bytes([data[12] ^ 1]) + data[13:])
    with pytest.raises(OSError, match="damaged"):
        Store(tmp_path).records()

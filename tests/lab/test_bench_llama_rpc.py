"""The llama.cpp RPC baseline of `dsdp bench split`, with stub programs: its layer split and its delayed link."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from dsdplab.bench import llama_rpc
from dsdplab.bench.llama_rpc import Programs, open_rpc_models
from dsdplab.bench.split import Plan, bench_split, split_layers
from dsdplab.cli.split_command import split_text
from dsdpmodels.base import BackendError
from dsdpmodels.files.models_store import locate
from reference_nodes.errors import UsageError
from reference_nodes.text.prompt_files import Prompt
from tests.lab.scenarios import ticking_clock
from tests.support.tiny_hf import write_folder
from tests.support.tiny_llama import SMALL, write_model

pytestmark = pytest.mark.slow

RPC_SERVER_STUB = """
import socket, sys
with socket.create_server(("127.0.0.1", int(sys.argv[sys.argv.index("-p") + 1]))) as server:
    while True:
        with server.accept()[0] as link:
            while data := link.recv(1024):
                link.sendall(data)
"""
LLAMA_SERVER_STUB = """
import json, socket, sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
given = dict(zip(sys.argv[1::2], sys.argv[2::2]))
with (Path(sys.argv[0]).parent / "given").open("a") as file:
    file.write(json.dumps(given) + "\\n")

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()

    def do_POST(self):
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        for place in filter(None, given.get("--rpc", "").split(",")):
            host, port = place.split(":")
            with socket.create_connection((host, int(port))) as link:
                for _ in range(asked["n_predict"]):
                    link.sendall(b"x")
                    assert link.recv(1)
        self.do_GET()
        took = {"on": 500, "off": 700}[given["--flash-attn"]]
        self.wfile.write(json.dumps({"timings": {"predicted_n": 11, "predicted_ms": took}}).encode())

HTTPServer(("127.0.0.1", int(given["--port"])), Handler).serve_forever()
"""


def write_program(path: Path, text: str) -> None:
    path.write_text(f"#!{sys.executable}\n{text}")
    path.chmod(0o755)


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(llama_rpc, "write_gguf", lambda path, *_: path.touch())  # the stubs never read it
    folder = tmp_path / "bin"
    folder.mkdir()
    write_program(folder / "rpc-server", RPC_SERVER_STUB)
    write_program(folder / "llama-server", LLAMA_SERVER_STUB)
    return folder


def test_rpc_layer_split_matches_ours(programs: Path, tmp_path: Path) -> None:
    """Split 24 layers over one to three machines, and check tokens per second, relayed bytes and server options."""
    files = locate(str(write_folder(tmp_path / "model")))
    with open_rpc_models(Programs.find(programs), files, [split_layers(24, number) for number in (1, 2, 3)]) as found:
        assert [each.pace([1, 2], 7, 0.0) for each in found] == [20.0] * 3
        assert [[relay.count for relay in each.relays] for each in found] == [[], [14], [14, 14]]
    options = [json.loads(line) for line in (programs / "given").read_text().splitlines()][2:]  # after two trials
    assert {each["--flash-attn"] for each in options} == {"on"}, "the faster setting"
    assert [each["-ngl"] for each in options] == ["0", "13", "17"], "the output head counts as a layer"
    assert [each.get("--tensor-split") for each in options] == [None, "13", "8,9"]
    assert {(each["-t"], each["-tb"]) for each in options} == {("1", "1")}


def test_split_benchmark_includes_rpc_baseline(programs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    model = str(write_model(tmp_path / "model", SMALL))
    plan = Plan(model, ("ngram",), (1, 2), (5.0,), max_tokens=6, few=4, memory=False, llamacpp=programs)
    found = bench_split(plan, [Prompt("t1 t2")], lambda *_: None, ticking_clock())
    for cell in found["cells"]:
        assert cell["llamacpp_tokens_per_s"]["median"] == 20.0
        ours = cell["drafted_tokens_per_s"]["median"]
        assert cell["over_llamacpp"]["median"] == pytest.approx(ours / 20.0, abs=0.001)
        undrafted = cell["alone_tokens_per_s"]["median"]
        assert cell["alone_over_llamacpp"]["median"] == pytest.approx(undrafted / 20.0, abs=0.001)
    assert "llama.cpp's RPC, tokens/s" in split_text(found)


def test_errors_are_reported(programs: Path, tmp_path: Path) -> None:
    files = locate(str(write_folder(tmp_path / "model")))
    write_program(programs / "llama-server", "raise SystemExit('error: invalid argument: --rpc')")
    with pytest.raises(BackendError, match="llama-server has exited: error: invalid argument: --rpc"):  # noqa: SIM117
        with open_rpc_models(Programs.find(programs), files, [split_layers(24, 2)]):
            pass
    (programs / "rpc-server").unlink()
    with pytest.raises(UsageError, match=r"no ggml-rpc-server in .* build llama.cpp with -DGGML_RPC=ON"):
        Programs.find(programs)

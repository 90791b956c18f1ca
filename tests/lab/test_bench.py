"""Small benchmark runs. The tests check counts and report structure, never timing."""

from __future__ import annotations

import argparse
import json
import socket
import threading
from pathlib import Path

import pytest
import trio

from dsdplab.bench import exchange
from dsdplab.bench._state_prefixes import QUESTION_TOKENS, PrefixTimings, questions_of
from dsdplab.bench.alone import decode_alone
from dsdplab.bench.exchange import WINDOW, rounds, tokens_in
from dsdplab.bench.identity import SHARING, bench_identity, first_difference, identity_text, settings
from dsdplab.bench.relay import Relay
from dsdplab.bench.simulator import bench_simulator, simulator_text
from dsdplab.bench.speed import bench_speed, speed_text
from dsdplab.bench.spread import spread, spread_text
from dsdplab.bench.state import bench_state, state_text
from dsdplab.bench.state_world import Target
from dsdplab.bench.takeover import contract_of
from dsdplab.bench.truncate import write_truncated
from dsdplab.bench.wire import bench_wire, delivery_bytes, echo_sizes, wire_text
from dsdplab.simulator.plan.loader import load
from dsdplab.simulator.plan.run import run
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.loading import load_draft, load_target
from dsdpmodels.tm1 import tm1_target
from dsdproto.prefix import common_prefix_length as common
from dsdproto.roles.work import VerifyWork
from reference_nodes.cli.main import main
from reference_nodes.runtime.offers import load_verifier
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.live_nodes import TARGET, contract, drafter, target_only
from tests.support.tiny_llama import SMALL, write_model

PROMPTS = [Prompt("one"), Prompt("two"), Prompt("three")]


# ---------------------------------------------------------------- components


def test_spread_gives_quartiles() -> None:
    assert spread([1.0, 2.0, 3.0, 4.0, 5.0]) == {"median": 3.0, "q1": 2.0, "q3": 4.0}
    assert spread([7.0]) == {"median": 7.0, "q1": 7.0, "q3": 7.0}
    assert spread_text({"median": 3.0, "q1": 2.5, "q3": 4.0}, "x") == "3x (2.5 to 4)"


@pytest.mark.parametrize("temperature", [0.0, 0.8])
def test_baseline_matches_target_only_decoding(temperature: float) -> None:
    request = contract(30, temperature)
    assert decode_alone(tm1_target(TARGET.partition(":")[2]), request).tokens == target_only(request)


def test_baseline_stops_at_a_stop_token() -> None:
    unstopped = target_only(contract(30))
    request = argparse.Namespace(**{name: getattr(contract(30), name) for name in ("prompt", "sampling", "max_tokens")})
    request.stop_tokens = (unstopped[9],)
    expected = unstopped[: unstopped.index(unstopped[9]) + 1]
    assert decode_alone(tm1_target(TARGET.partition(":")[2]), request).tokens == expected


def test_the_first_difference_is_found() -> None:
    assert first_difference([1, 2, 3], [1, 5, 3]) == 1
    assert first_difference([1, 2], [1, 2, 3]) == 2


def test_settings_cover_chains_trees_and_sharing() -> None:
    tried = settings(3)
    assert {(item.drafters, item.chains, item.sessions) for item in tried} == {
        (0, False, 1),
        (1, True, 1),
        (1, False, 1),
        (3, True, 1),
        (3, False, 1),
        (3, False, SHARING),
    }
    assert len(settings(0)) == 2


@pytest.mark.slow
def test_a_truncated_model_drafts_with_its_first_layers(tmp_path: Path) -> None:
    whole = write_model(tmp_path / "whole", SMALL, 5)
    cut = write_truncated(whole, tmp_path / "cut", 2)
    draft, target = (ModelFiles("llama", path.name, path) for path in (cut, whole))
    assert load_draft(draft).vocab_size == load_target(target).vocab_size == SMALL["vocab"]
    assert json.loads((cut / "config.json").read_text())["num_hidden_layers"] == 2
    assert (cut / "model.safetensors").stat().st_size < (whole / "model.safetensors").stat().st_size


def test_truncation_requires_a_single_file(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    with pytest.raises(ValueError, match="holds 0 safetensors files"):
        write_truncated(tmp_path / "empty", tmp_path / "cut")


# ---------------------------------------------------------------- the exchange of the wire benchmark


def test_each_round_accepts_a_prefix_of_eight_drafts() -> None:
    played = rounds(500, 0.8)
    position = len(exchange.PROMPT)
    for item in played:
        assert item.position == position
        assert len(item.chain) == WINDOW and 0 <= item.accepted <= WINDOW
        if item.accepted < WINDOW:
            assert item.token != item.chain[item.accepted]
        position += len(item.committed)
    # The expected value is (1 - 0.8**9) / (1 - 0.8) = 4.33.
    assert tokens_in(played) / 500 == pytest.approx(4.33, abs=0.3)


def test_full_agreement_commits_nine_tokens_a_round() -> None:
    played = rounds(20, 1.0)
    assert tokens_in(played) == 9 * 20
    # The stream is the target's, however often the drafter agrees.
    full = [token for item in played for token in item.committed]
    imperfect = [token for item in rounds(30, 0.8) for token in item.committed]
    assert imperfect[:100] == full[:100]


def test_the_relay_counts_both_directions() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def answer() -> None:
            peer, _ = server.accept()
            with peer:
                while data := peer.recv(100):
                    peer.sendall(data + data)

        threading.Thread(target=answer, daemon=True).start()
        with Relay(server.getsockname()[1]) as relay:
            with socket.create_connection(("127.0.0.1", relay.port)) as near:
                near.sendall(b"12345")
                got = b""
                while len(got) < 10:
                    got += near.recv(100)
            assert relay.count == 15


# ---------------------------------------------------------------- whole benchmarks


@pytest.mark.slow
def test_bench_wire_counts_every_byte() -> None:
    found = trio.run(bench_wire, 40, 3)
    json.dumps(found)
    played = rounds(500, 0.8)
    assert {"bytes_per_committed_token", "round_over_tls_echo", "peers"} <= set(found)
    assert found["bytes_per_committed_token_full_agreement"] <= 16
    per_round = found["bytes_per_committed_token"] * found["tokens_per_round"]
    # The aim is 32 bytes per token at the expected 4.33 tokens a round, whatever this short run happened to commit.
    assert per_round <= 32 * 4.33
    sizes = echo_sizes(played)
    assert per_round == pytest.approx(sum(sizes) + 2 * 22, abs=4)
    assert found["peers"]["bare TLS echo"]["bytes_per_committed_token"] == pytest.approx(
        found["bytes_per_committed_token"], rel=0.05
    )
    assert found["reference_nodes"]["bytes_per_committed_token"] == pytest.approx(
        found["bytes_per_committed_token"], rel=0.02
    )
    assert found["peers"]["HTTP + JSON"]["bytes_per_committed_token"] > found["bytes_per_committed_token"]
    assert found["with_delivery_bytes_per_committed_token"] > found["bytes_per_committed_token"]
    assert delivery_bytes(played) < 16
    assert found["repetitions"] == 3 and found["rounds"] == 40
    assert "DSDP" in wire_text(found) and "HTTP + JSON" in wire_text(found)


def arguments(**more: object) -> argparse.Namespace:
    defaults = {
        "model": TARGET,
        "drafters": f"{drafter(1)},{drafter(2)}",
        "max_tokens": 24,
        "no_transformers": True,
        "transformers_threads": 1,
    }
    return argparse.Namespace(**{**defaults, "seed": 1, **more})


@pytest.mark.slow
def test_bench_identity_compares_every_stream(tmp_path: Path) -> None:
    found = trio.run(bench_identity, arguments(), PROMPTS, tmp_path)
    json.dumps(found)
    assert found["identical_fraction"] == 1.0
    assert found["streams"] == 2 * 6 * len(PROMPTS)
    assert [item["setting"] for item in found["settings"][:6]] == [item.name for item in settings(2)]
    assert {item["temperature"] for item in found["settings"]} == {0.0, 0.8}
    assert all(item["tokens"] == 24 * len(PROMPTS) and not item["differing"] for item in found["settings"])
    assert "identical to the target alone: 100 %" in identity_text(found)


@pytest.mark.slow
def test_bench_identity_sees_a_difference(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def another(backend: object, request: object) -> object:
        done = decode_alone(backend, request)  # type: ignore[arg-type]
        return type(done)((*done.tokens[:5], done.tokens[5] ^ 1, *done.tokens[6:]), done.seconds)

    monkeypatch.setattr("dsdplab.bench.identity.decode_alone", another)
    found = trio.run(bench_identity, arguments(drafters="0"), PROMPTS[:1], tmp_path)
    assert found["identical_fraction"] == 0.0
    assert found["settings"][0]["differing"] == [{"prompt": 0, "token": 5}]


@pytest.mark.slow
def test_bench_speed_reports_every_way(tmp_path: Path) -> None:
    found = trio.run(bench_speed, arguments(), PROMPTS[:2], tmp_path)
    json.dumps(found)
    modes = {item["mode"]: item for item in found["modes"]}
    assert list(modes) == ["target alone", "DSDP, 0 drafters", "DSDP, 1 drafter", "DSDP, 2 drafters"]
    for item in modes.values():
        assert item["prompts"] == 2 and item["tokens"] == 48
        assert item["same_text_as_plain"] == 2
        assert item["tokens_per_s"]["q1"] <= item["tokens_per_s"]["median"] <= item["tokens_per_s"]["q3"]
    assert modes["target alone"]["ratio_to_plain"]["median"] == 1.0
    assert modes["DSDP, 0 drafters"]["drafted"] == 0
    assert modes["DSDP, 0 drafters"]["draft_bytes_per_committed_token"] == 0
    assert modes["DSDP, 2 drafters"]["rounds"] <= 48
    assert "DSDP, 2 drafters" in speed_text(found)


def test_bench_state_moves_a_session_and_compares_its_logits() -> None:
    args = argparse.Namespace(model="tm-1:v=512,s=7", context=[700], gigabits=[0.1, 10.0], runs=2)
    report = bench_state(args)
    assert report["logits_equal"] == 1.0 and report["bytes_per_token"] == 64
    moves = {(move["how"], move["gigabits"]): move for move in report["moves"]}
    assert set(moves) == {("read", None), *((how, rate) for how in ("fetch", "both") for rate in (0.1, 10.0))}
    assert moves["read", None]["fetched"] == moves["read", None]["bytes"] == 0
    for rate in (0.1, 10.0):
        assert moves["fetch", rate]["fetched"] == 640 and moves["fetch", rate]["bytes"] > 640 * 64
    assert moves["fetch", 0.1]["seconds"] > 8 * 640 * 64 / 1e8, "bandwidth limits the transfer"
    assert "100 % of the logits compared are bit-identical" in state_text(report)
    assert [(prefix["context"], prefix["gigabits"]) for prefix in report["fronts"]] == [(700, 0.1), (700, 10.0)]
    assert "Seconds to the first token of a question of 40 tokens" in state_text(report) and not report["llamacpp"]


class SlowTarget(Target):
    """A target that takes 2 ms to prefill a position, and 1 ms to import or export a KV block."""

    def took(self, work: VerifyWork) -> float:
        super().took(work)
        item = work.prefill
        return 0.001 if item is None or item.blocks else 0.002 * min(item.budget, len(item.prefix))


def test_bench_state_reuses_a_cached_system_prompt() -> None:
    first, second = [SlowTarget(load_verifier("tm-1:v=512,s=7")) for _ in range(2)]
    prefix = PrefixTimings(960, 1.0)
    contracts = questions_of(contract_of(Vocabulary("tm-1:v=512,s=7"), 960 + 2 * QUESTION_TOKENS))
    assert [len(each.prompt) for each in contracts] == [960 + QUESTION_TOKENS] * 2
    assert common(contracts[0].prompt, contracts[1].prompt) == 960
    prefix.run(first, second, 0.0, contracts)
    (read,), (fetched,), (shared,) = prefix.read, prefix.fetched, prefix.shared
    assert read > 1.9 and shared < fetched < read / 3, (read, fetched, shared)
    assert prefix.positions > 600 and prefix.equal == prefix.rows


@pytest.mark.slow
def test_bench_simulator_matches_a_direct_run() -> None:
    given = ["duration=4", "warmup=0"]
    found = bench_simulator(["lan-laptops", "edge-cloud"], given, 2)
    json.dumps(found)
    once = run(load("edge-cloud", given))
    cell = found["scenarios"]["edge-cloud"]
    assert (cell["digest"], cell["messages"]) == (once.digest, once["network.all_messages"])
    assert cell["events"] > cell["messages"] > 500
    assert "messages/s" in simulator_text(found) and "lan-laptops" in simulator_text(found)


@pytest.mark.parametrize("kind", ["split", "state"])
@pytest.mark.parametrize("rate", ["0", "nan", "inf", "fast"])
def test_a_bandwidth_must_be_a_positive_number(kind, rate, capsys) -> None:
    with pytest.raises(SystemExit):
        main(["bench", kind, "--gigabits", rate])
    assert f"{rate!r} is not a rate above 0" in capsys.readouterr().err

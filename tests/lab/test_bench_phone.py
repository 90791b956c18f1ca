"""`dsdp bench phone`: replays with fixed latencies, and a full run with tiny models. No wall-clock checks."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from dsdplab.bench import chromium
from dsdplab.bench._phone import report
from dsdplab.bench._phone.recording import Recording
from dsdplab.bench._phone.replay import Setting, replay_all
from dsdplab.bench._phone.steps import Times
from dsdplab.bench._phone.stubs import Engine
from dsdplab.bench._simulated_cluster import TimedResponse
from dsdplab.bench.alone import Alone
from dsdplab.profile.document import Prefill, Profile, Step
from dsdpmodels.base import Candidates
from dsdproto._testing import contract
from dsdproto.roles.leader import LeaderConfig, workers
from reference_nodes.cli.main import main
from reference_nodes.runtime.offers import load_verifier
from tests.support.tiny_hf import tokenizer_json, write_folder, write_tokenizer

pytestmark = pytest.mark.slow

needs_chromium = pytest.mark.skipif(chromium.find_chromium() is None, reason="there is no Chromium: see .ci/install")
PROMPT_TOKENS, OUTPUT_TOKENS, FORWARD_S = 20, 24, 0.2


def draft_next_integer(text: Sequence[int]) -> Candidates:
    """Draft for a target that counts upwards, getting every fourth token wrong."""
    return Candidates(np.array([text[-1] + (1 if len(text) % 4 else 2)], np.int32), np.zeros(1, np.float32))


def replay(draft_token: float = 0.02, prompt_token: float = 0.005) -> dict[Setting, list[TimedResponse]]:
    """Replay one response with these browser latencies, in seconds. Pass time does not depend on the row count."""
    target = load_verifier("tm-1:v=512,s=7")
    request = contract(
        tuple(range(PROMPT_TOKENS)), OUTPUT_TOKENS, (target.offer.vocabulary_size, target.offer.vocabulary_digest)
    )
    target_timings = Profile(
        "verifier", "", {}, (Step(1, 1, 32, (FORWARD_S,) * 3, 1),), (Prefill(PROMPT_TOKENS, 0, (0.4,) * 3, 1),)
    )
    recording = Recording(
        target.files,
        target.offer,
        [request],
        [tuple(range(PROMPT_TOKENS, PROMPT_TOKENS + OUTPUT_TOKENS))],
        target_timings,
    )
    tab, native = (
        Engine(draft_next_integer, Times([draft_token], [prompt_token])),
        Engine(draft_next_integer, Times([0.008], [0.002])),
    )
    return replay_all(recording, tab, native, (5, 400), lambda stage, done, total: None)


def speedups(**latencies: float) -> dict[str, float]:
    """Return the simulated speedup from a browser drafter, keyed by round-trip time in milliseconds."""
    return dict(report.summarize_replays(replay(**latencies), (5, 400), [""])["speedup_apart"])


def test_replays_use_the_measured_latencies() -> None:
    replays = replay()
    assert all(
        answer.tokens == list(range(PROMPT_TOKENS, PROMPT_TOKENS + OUTPUT_TOKENS)) for (answer,) in replays.values()
    )
    summary = report.summarize_replays(replays, (5, 400), [""])
    assert summary["replays"]["target_alone"]["ms_per_token"]["median"] == pytest.approx(1e3 * FORWARD_S, rel=0.02)
    # With the browser as the only drafter, at round-trip times of 5 and 400 ms.
    # A round yields at most three draft tokens and the target's own token.
    assert 2 < summary["speedup_apart"]["5"] <= 4 and 2 < summary["tokens_per_round"]["5"] <= 4
    assert summary["speedup_apart"]["400"] < summary["speedup_apart"]["5"]
    assert summary["replays"]["own_drafter"]["speedup_overall"] > 2
    assert summary["speed_beside_own_drafter"]["400"] < 1.2


@pytest.mark.parametrize("slow", [{"draft_token": 2.0}, {"prompt_token": 1.0}], ids=str)
def test_slow_drafting_or_prefill_gives_no_speedup(slow: dict[str, float]) -> None:
    assert speedups(**slow)["5"] < 1.1


def test_leader_treats_the_tab_as_the_users_device(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tab is limited to sessions that ask for it, and this one does. The server's drafter is unrestricted."""
    seen, limits = set(), workers.limits

    def spy_on_limits(leader: Any, session: Any, key: Any) -> Any:
        drafter = leader.links[key[0]]
        seen.add((drafter.up.guest, drafter.node_id == session.guest, leader.config.never_slower))
        return limits(leader, session, key)

    monkeypatch.setattr(workers, "limits", spy_on_limits)
    replay()
    assert seen == {(True, True, True), (False, False, True)}


def test_missing_chromium_is_reported(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(chromium, "NAMES", ())
    assert main(["bench", "phone"]) == 2
    assert "needs a Chromium" in capsys.readouterr().err


def write_tiny_model(folder: Path, seed: int = 0) -> str:
    return str(write_folder(folder, seed, max_position_embeddings=1024, eos_token_id=None))


def run_benchmark(model: str, draft: str, *more: str) -> int:
    short_run = ["--max-prompts", "1", "--max-tokens", "24", "--rtt", "5"]
    return main(["bench", "phone", "--model", model, "--draft-model", draft, *short_run, *more])


@needs_chromium
def test_a_real_tab_drafts_the_targets_own_text(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = write_tiny_model(tmp_path / "model")
    assert run_benchmark(model, model, "--json") == 0
    summary = json.loads(capsys.readouterr().out)
    assert summary["identical"] and summary["texts"]["replayed"] == {"answers": 4, "same_text": 4}
    assert all(summary["texts"][name]["accepted"] > 0 for name in ("greedy", "sampled"))
    assert set(summary["engines"]) == {"native", "relaxed", "plain"} and set(summary["speedup_apart"]) == {"5"}
    assert summary["draft_token_over_native"] == summary["engines"]["relaxed"]["draft_token_over_native"]["median"]
    assert "Speedups are simulated" in report.phone_text(summary)


@needs_chromium
def test_benchmark_fails_on_mismatch_or_no_drafts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("dsdplab.bench._phone.decode_alone", lambda backend, request: Alone((1, 2, 3), 0.0))
    monkeypatch.setattr("dsdplab.bench._phone.live.LEADER", LeaderConfig(max_drafters=0))
    model = write_tiny_model(tmp_path / "model")
    assert run_benchmark(model, model) == 1
    stderr = capsys.readouterr().err
    assert "NOT THE SAME TEXT as the target alone: 1 of 1 sampled answers" in stderr
    assert "no draft of the tab was accepted in the greedy answers" in stderr


@needs_chromium
def test_unsupported_draft_model_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model, other = write_tiny_model(tmp_path / "model"), write_tiny_model(tmp_path / "other")
    tokenizer_model = tokenizer_json()["model"]
    tokenizer_model["vocab"]["x"] = tokenizer_model["vocab"].pop("!")
    write_tokenizer(Path(other), model=tokenizer_model)
    assert run_benchmark(model, other) == 2
    assert "different vocabularies" in capsys.readouterr().err
    assert run_benchmark(model, model, "--max-tokens", "2000") == 2
    assert "has a context of 1024 tokens" in capsys.readouterr().err

"""`--no-batch-invariance`, and the startup messages that lead to it."""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from dsdpmodels import memory
from dsdpmodels.base import TreeRequest
from dsdpmodels.compute import NO_BATCH_INVARIANCE, Compute
from dsdpmodels.files.models_store import locate
from dsdpmodels.llamacpp import _invariance_cost, _probe, library, loading, open_target
from dsdpmodels.llamacpp.model import Context, Row
from dsdpmodels.loading import NO_EFFECT, load_target
from reference_nodes.cli.engine_report import determinism_warning
from reference_nodes.cli.main import main, make_parser
from reference_nodes.cli.options import add_compute, compute_of, compute_options
from reference_nodes.cli.up_options import Options
from reference_nodes.runtime.offers import load_verifier
from tests.models.popular_gguf import popular_gguf
from tests.support.tiny_gguf import write_gguf

pytest.importorskip("xllamacpp")
EXACT = Compute("llama.cpp", "cpu", 1)
FAST = Compute("llama.cpp", "cpu", 1, batch_invariant=False)
TEXT = list(range(100))


@pytest.fixture(autouse=True)
def isolated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))


@pytest.fixture
def gguf(tmp_path: Path) -> Path:
    return write_gguf(tmp_path / "m.gguf")


def test_a_fast_target_repacks_skips_the_probe_and_claims_no_profile(gguf: Path, monkeypatch) -> None:
    """It skips the startup check for batch invariance, and so does not advertise bit-exact logits."""
    exact = load_verifier(str(gguf), compute=EXACT)
    lib = library.load_library()
    load = lib.llama_model_load_from_file
    repacked = []

    def recording_load(path: bytes, params: Any) -> int:
        repacked.append(params.use_extra_bufts)
        return load(path, params)

    monkeypatch.setattr(lib, "llama_model_load_from_file", recording_load)
    monkeypatch.delattr(loading, "probe")
    fast = load_verifier(str(gguf), compute=FAST)
    assert repacked == [True]
    assert exact.offer.profile is not None
    assert fast.offer.profile is None
    request = TreeRequest("s", TEXT, [5, 6, 7], [0, 1, 0])
    (expected,) = exact.backend.score([request])
    (found,) = fast.backend.score([request])
    for node in range(4):
        assert np.abs(found.row(node) - expected.row(node)).mean() < 0.05 * expected.row(node).std()
    config = SimpleNamespace(compute=FAST, pooled=False)
    node: Any = SimpleNamespace(hello=SimpleNamespace(models=[fast.offer]), config=config)
    assert NO_BATCH_INVARIANCE in determinism_warning(node)


def test_prefill_chunks_are_whole_tiles_except_the_last(gguf: Path) -> None:
    target = open_target(gguf, "m", FAST, 1024, 512)
    assert [target.prefill("s", TEXT, budget) for budget in (9, 39, 64)] == [9, 41, 100]
    assert target.counters.forwards == 3


def test_a_fast_hybrid_target_rolls_back_through_snapshots(tmp_path: Path) -> None:
    target = open_target(popular_gguf(tmp_path, "lfm2-window", "Q8_0"), "m", FAST, 1024, 512)
    target.score([TreeRequest("s", TEXT, [5, 6, 7], [0, 1, 2])])
    rows = target.counters.rows
    (found,) = target.score([TreeRequest("s", [*TEXT, 5, 9])])
    assert target.counters.rows == rows + 1
    (expected,) = target.score([TreeRequest("other", [*TEXT, 5, 9])])
    assert np.abs(found.row(0) - expected.row(0)).mean() < 0.05 * expected.row(0).std()


def test_the_first_model_selects_the_tiled_matmul_for_its_process(gguf: Path) -> None:
    code = f"""
import os, pathlib
from dsdpmodels.compute import Compute
from dsdpmodels.llamacpp import open_target
from dsdpmodels.llamacpp.loading import INVARIANCE_UNAVAILABLE
path = pathlib.Path({str(gguf)!r})
open_target(path, "m", {FAST!r}, 512, 512)
assert os.environ["GGML_CPU_TILED_MM"] == "1"
notes = []
assert not open_target(path, "m", {EXACT!r}, 512, 512, say=notes.append).profile.identical
assert INVARIANCE_UNAVAILABLE in notes
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_built_in_engine_keeps_and_reports_its_profile(gguf: Path) -> None:
    messages: list[str] = []
    target = load_target(locate(str(gguf)), compute=Compute("own", batch_invariant=False), say=messages.append)
    assert target.profile.identical
    assert NO_EFFECT in messages


@pytest.mark.parametrize("flags", [[], [NO_BATCH_INVARIANCE]])
def test_the_option_reaches_child_processes(flags: list[str]) -> None:
    parser = argparse.ArgumentParser()
    add_compute(parser)
    child = parser.parse_args(compute_options(parser.parse_args(flags)))
    assert compute_of(child) == Compute(batch_invariant=not flags)


def test_up_saves_the_option_until_it_is_forgotten(tmp_path: Path) -> None:
    def start(*argv: str) -> Compute:
        args = make_parser().parse_args(["up", *argv])
        Options(args, compute_of).commit()
        return compute_of(args)

    (tmp_path / "home" / "nodes" / "default").mkdir(parents=True)
    assert not start(NO_BATCH_INVARIANCE).batch_invariant
    assert not start().batch_invariant
    assert start("--forget", "no-batch-invariance").batch_invariant


def test_receipts_cannot_be_checked_with_the_option(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["check", "receipt.json", NO_BATCH_INVARIANCE]) == 2
    assert f"omit {NO_BATCH_INVARIANCE}" in capsys.readouterr().err


def startup_messages(gguf: Path) -> list[str]:
    messages: list[str] = []
    load_target(locate(str(gguf)), 1024, 512, compute=EXACT, say=messages.append)
    return messages


def test_progress_is_shown_once_and_the_cached_cost_at_every_start(gguf: Path, monkeypatch) -> None:
    def seconds(context: Context, rows: list[Row]) -> float:
        context.clear()
        context.decode(rows)
        return len(rows) * (1.5 if context.model.batch_invariant else 1.0)

    monkeypatch.setattr(_probe, "MIN_CACHED_MODEL_BYTES", 0)
    monkeypatch.setattr(_invariance_cost, "_seconds", seconds)
    *progress, note = startup_messages(gguf)
    assert [line.rpartition(": ")[2] for line in progress] == ["0 %", "20 %", "40 %", "60 %", "80 %"]
    # The weights are floats, so each decoding step is padded to two rows.
    assert f"{NO_BATCH_INVARIANCE}, llama.cpp prefills 1.5 and decodes 3.0 times as fast" in note
    monkeypatch.delattr(_invariance_cost, "_measure")
    assert startup_messages(gguf) == [note]


def test_the_cost_is_measured_only_once_a_second_copy_fits(gguf: Path, monkeypatch) -> None:
    monkeypatch.setattr(_probe, "MIN_CACHED_MODEL_BYTES", 0)
    with monkeypatch.context() as scarce:
        scarce.setattr(memory, "free_bytes", lambda: gguf.stat().st_size)
        assert f"{NO_BATCH_INVARIANCE}, llama.cpp is usually faster" in startup_messages(gguf)[-1]
    assert "times as fast" in startup_messages(gguf)[-1]

"""The startup probe for llama.cpp, tested by injecting faults.

It must detect logits that are not bit-identical at every batch size, and faulty restores of a recurrent state.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.llamacpp import _probe, loading, open_target
from dsdpmodels.llamacpp.model import Context, Row
from dsdpmodels.llamacpp.target import LlamaCppTarget
from tests.models.popular_gguf import popular_gguf
from tests.support.tiny_gguf import write_gguf

pytest.importorskip("xllamacpp")


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    folder = tmp_path_factory.mktemp("probed")
    return {"dense": write_gguf(folder / "dense.gguf"), "hybrid": popular_gguf(folder, "lfm2-window", "Q8_0")}


def target_of(path: Path) -> LlamaCppTarget:
    return open_target(path, "m", Compute(threads=1), 1024, 512)


def record_passes(
    monkeypatch: pytest.MonkeyPatch, should_perturb: Callable[[Sequence[Row]], bool] = lambda rows: False
) -> list[int]:
    """Record the size of every forward pass, and perturb the low bits of those that match `should_perturb`."""
    decode, logits, sizes, last = Context.decode, Context.logits, list[int](), [False]

    def recording_decode(context: Context, rows: Sequence[Row]) -> None:
        sizes.append(len(rows))
        last[0] = should_perturb(rows)
        decode(context, rows)

    monkeypatch.setattr(Context, "decode", recording_decode)
    monkeypatch.setattr(Context, "logits", lambda *row: np.nextafter(logits(*row), 99) if last[0] else logits(*row))
    return sizes


@pytest.mark.parametrize("model", ["dense", "hybrid"])
def test_probe_covers_every_batch_size_and_caches_its_result(
    files: dict[str, Path], model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    monkeypatch.setattr(_probe, "MIN_CACHED_MODEL_BYTES", 0)
    monkeypatch.setattr(loading, "cost_note", lambda *_: "")
    sizes = record_passes(monkeypatch)
    first = target_of(files[model]).profile
    assert first.identical and set(sizes) == set(range(1, 33)) and len(sizes) <= 72 and sum(sizes) <= 720
    sizes.clear()
    assert target_of(files[model]).profile == first and sizes == [16, 32, 2, 2]
    (cache_file,) = (tmp_path / "probes").iterdir()
    cache_file.write_text('{"floor"')  # A truncated cache file makes the probe run again.
    assert target_of(files[model]).profile == first and len(sizes) > 40


@pytest.mark.parametrize("model", ["dense", "hybrid"])
def test_mismatch_at_one_batch_size_disables_invariance(
    files: dict[str, Path], model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    record_passes(monkeypatch, lambda rows: len(rows) == 27)
    assert not target_of(files[model]).profile.identical


def test_mismatch_in_chains_disables_invariance(files: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    record_passes(monkeypatch, lambda rows: rows[-1].position > rows[0].position)
    assert not target_of(files["dense"]).profile.identical


def test_passes_stay_below_the_blas_threshold(files: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    record_passes(monkeypatch, lambda rows: len(rows) >= 32)
    target = target_of(files["dense"])
    assert target.profile.identical and target.max_rows == 31 and "to 31 rows" in target.profile.kernels


def test_faulty_state_snapshots_are_disabled(files: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    truncate, sizes = (
        Context.cut,
        record_passes(monkeypatch, lambda rows: corrupt_next.pop() if corrupt_next else False),
    )
    corrupt_next: list[bool] = []

    def faulty_truncate(context: Context, sequence: int, start: int = 0) -> None:
        corrupt_next[:] = [start == _probe.PREFIX_TOKENS + 1 and sizes[-1] > 1]
        truncate(context, sequence, start)

    monkeypatch.setattr(Context, "cut", faulty_truncate)
    target = target_of(files["hybrid"])
    target.prefill("s", [1, 2], 2)
    assert target.profile.identical and target._engine._sessions.get("s").context.snapshots == 0


def test_state_that_cannot_be_restored_is_rejected(files: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    def faulty_restore(context: Context, checkpoint: np.ndarray) -> None:
        context.clear()
        context.decode([Row(len(sizes), position, (0,), False) for position in range(_probe.PREFIX_TOKENS)])

    sizes = record_passes(monkeypatch)
    monkeypatch.setattr(Context, "restore", faulty_restore)
    with pytest.raises(UnsupportedModel, match=r"cannot restore the model's recurrent state.* DSDP_LIBLLAMA"):
        target_of(files["hybrid"])

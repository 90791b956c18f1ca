"""ARM64 Linux and an x86 without AVX, under qemu: setup/arm64.sh. Unless a test says otherwise, ARM is a Cortex-A76."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.models import block_families
from tests.models.popular_gguf import popular_gguf
from tests.models.stacks import FAMILIES, Tiny
from tests.platforms import guests
from tests.platforms.guests import ARM, OLD_X86

pytestmark = pytest.mark.platforms


@pytest.mark.model
def test_the_demo_on_arm() -> None:
    """A row takes the emulator a third of a second, so the text is short."""
    guests.check_demo(ARM, "--raw", "--prompt", "The sun is", "--max-tokens", "8", "--threads", "1")


def test_block_engine_is_bit_identical_on_arm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Compare 10,000 rows, covering each block engine family and each packing."""
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    models = [Tiny(family, tmp_path / family, {}).folder.path for family in FAMILIES]
    models += [popular_gguf(tmp_path, "qwen3.6-35b-a3b", kind) for kind in ("Q3_K", "Q4_K", "Q5_K", "Q6_K")]
    check_bits_on_arm(models, 1250)


def test_each_family_has_the_same_bits_on_arm(tmp_path, monkeypatch):
    """The sessions grow longer than the windows. One process runs all models, because emulated LLVM is slow."""
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    folders = {name: block_families.Tiny(name, tmp_path / name).folder.path for name in block_families.CASES}
    check_bits_on_arm([*folders.values(), f"{folders['gemma-3']}:q4"], 150)


def check_bits_on_arm(models, rows):
    args = "-m", "tests.platforms.rows", str(rows), *map(str, models)
    emulated, native = (guests.run(python, *args).splitlines()[-1].split() for python in (ARM, sys.executable))
    assert emulated == native and len(set(native)) == len(models)


def test_the_core_on_arm() -> None:
    guests.check_tests(ARM, ["tests/core"])


@pytest.mark.parametrize("level", guests.CASES_BY_LEVEL)
def test_conformance_level_on_arm(tmp_path: Path, level: int) -> None:
    guests.check_level(ARM, ARM, level, tmp_path, patience=12)  # Timeouts are 12 times as long under emulation.


@pytest.mark.parametrize("cpu", ["cortex-a76", "cortex-a72", "Nehalem"])
def test_in_a_cluster_with_this_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cpu: str) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("QEMU_CPU", cpu)
    guests.check_cluster(OLD_X86 if cpu == "Nehalem" else ARM, tmp_path)

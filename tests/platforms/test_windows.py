"""Windows support, tested under Wine (see setup/windows.sh)."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.platforms import guests
from tests.platforms.guests import WINDOWS, native_path, run, spawn
from tests.platforms.locations import PLATFORMS, ROOT

pytestmark = pytest.mark.platforms

WINDOWS_PYTHON = f"Z:{PLATFORMS}/windows/python.exe".replace("/", "\\")


@pytest.fixture(scope="module", autouse=True)
def wine() -> Iterator[None]:
    """Keep Wine's server alive, so that it does not restart for each command."""
    assert Path(WINDOWS).exists(), "run tests/platforms/setup/windows.sh first"
    with spawn(WINDOWS, "-S", "-c", "print(flush=True); input()") as keeper:
        keeper.stdout.readline()
        yield
        subprocess.run([WINDOWS, "--stop"])


@pytest.fixture(autouse=True)
def isolated_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith(("HF_", "PYTEST_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_CACHE", str(PLATFORMS / "hub"))
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))


def test_demo_converts_the_default_model_and_matches_linux(tmp_path: Path) -> None:
    guests.check_demo(WINDOWS, "--max-tokens", "16")
    assert list((tmp_path / "home" / "models").glob(".work-*")) == []


FILES = [
    "tests/project/test_systems.py",
    "tests/models/test_pull.py",
    "tests/models/test_image_decoding.py",
    "tests/models/test_hub_layers.py",
    "tests/models/test_hub.py::test_gguf_files_by_quantisation",
    "tests/models/test_hub.py::test_a_client_reads_the_beginning_of_a_gguf_file",
    "tests/models/test_weight_cache.py::test_a_file_is_known_by_more_than_its_size_and_date",
    "tests/models/test_grammar_workers.py::test_grammar_over_its_limit_mid_response_fails_alone",
]


@pytest.mark.parametrize("tests", [["tests/core"], FILES], ids=["core", "files and processes"])
def test_tests_pass_on_windows(tests: Sequence[str]) -> None:
    guests.check_tests(WINDOWS, tests)


@pytest.mark.parametrize("level", guests.CASES_BY_LEVEL)
def test_conformance_level(tmp_path: Path, level: int) -> None:
    guests.check_level(WINDOWS, WINDOWS_PYTHON, level, tmp_path, patience=6)  # Timeouts are 6 times as long.


def test_in_a_cluster_with_linux(tmp_path: Path) -> None:
    guests.check_cluster(WINDOWS, tmp_path)


def test_task_script_restarts_a_failed_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a stand-in for dsdp.exe, made as pip makes the real one, that fails at its first start."""
    program = (
        "import os, sys; print(*sys.argv[1:], os.environ['HF_HOME'])\n"
        "mark = os.environ['DSDP_HOME'] + '/mark'; os.path.exists(mark) or sys.exit(os.mkdir(mark) or 1)"
    )
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
        archive.writestr("__main__.py", program)
    (wheel,) = (PLATFORMS / "windows" / "Lib" / "ensurepip").rglob("pip-*.whl")
    launcher = zipfile.Path(wheel, "pip/_vendor/distlib/t64.exe").read_bytes()
    folder = tmp_path / "Program Files"
    for each in (folder / "Scripts", tmp_path / "dsdp"):
        each.mkdir(parents=True)
    (folder / "Scripts" / "dsdp.exe").write_bytes(launcher + f"#!{WINDOWS_PYTHON}\n".encode() + packed.getvalue())
    script = shutil.copy(ROOT / "deploy" / "dsdp-task.cmd", folder)
    data, script = (native_path(WINDOWS, each).replace("/", "\\") for each in (tmp_path, Path(script)))
    start = f"import os, subprocess; os.environ['ProgramData'] = {data!r}; subprocess.run([{script!r}], check=True)"
    run(WINDOWS, "-c", start)
    log = (tmp_path / "dsdp" / "dsdp.log").read_text("utf-8")
    assert log.splitlines() == 2 * [f"up --unattended {data}\\dsdp\\huggingface"]

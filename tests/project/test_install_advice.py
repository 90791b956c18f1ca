"""Base dependencies, and the install advice for each install method. `test_installed.py` runs that advice."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

from dsdpsystem import _install, _provenance
from dsdpsystem._install import install_command, install_elsewhere, pip_command
from dsdpsystem._provenance import origin
from reference_nodes.cli.packages import missing_text
from tests.support.manual import section

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
BASE_DEPENDENCIES, EXTRAS = PROJECT["dependencies"], PROJECT["optional-dependencies"]
COMMIT = "0123456789" * 4
URL = "https://example.org/d.git"
METADATA = """\
Metadata-Version: 2.4
Name: dsdp
Version: 9
Requires-Dist: trio<0.36,>=0.35
Requires-Dist: llvmlite>=0.46; platform_machine == "aarch64" or sys_platform == "win32"
Requires-Dist: llvmlite>=0.46; extra == "models"
Requires-Dist: xllamacpp==1; sys_platform != "win32" and extra == "gguf"
Requires-Dist: dsdp[gguf]; extra == "bench"
Requires-Dist: pyzmq>=27; extra == "bench"
"""

# ---------------------------------------------------------------- dependencies


def plain_install(system: str, machine: str) -> set[str]:
    there = {"sys_platform": system, "platform_machine": machine}
    return {
        each.name for each in map(Requirement, BASE_DEPENDENCIES) if each.marker is None or each.marker.evaluate(there)
    }


def test_base_dependencies_and_released_extras() -> None:
    assert {"trio", "zeroconf", "tokenizers", "huggingface_hub", "starlette"} <= plain_install("linux", "x86_64")
    released = "models gguf torch bench plots parquet test-core test programs"
    assert set(released.split()) <= set(EXTRAS)
    assert all(f"`{extra}`" in (ROOT / "docs/reference/installation.md").read_text("utf-8") for extra in EXTRAS)


def test_llvmlite_is_asked_for_where_it_has_wheels() -> None:
    have = [("linux", "x86_64"), ("linux", "aarch64"), ("darwin", "arm64"), ("win32", "AMD64"), ("win32", "ARM64")]
    lack = [("darwin", "x86_64"), ("linux", "armv7l"), ("linux", "riscv64"), ("freebsd14", "amd64")]
    assert [each for each in have + lack if "llvmlite" in plain_install(*each)] == have


@pytest.mark.parametrize(
    ("variable", "heading", "names"),
    [
        ("CORE", "Install only the core", {"cbor2", "cryptography", "numpy"}),
        ("FOR_VLLM", "Install into vLLM's environment", {"cbor2", "cryptography", "numpy", "trio"}),
    ],
)
def test_documented_dependency_lists_match_pyproject(variable: str, heading: str, names: set[str]) -> None:
    """`test_imports.py` checks that these suffice for the core, and `test_vllm_plugin.py` for the plugin."""
    documented = shlex.split(re.findall(r"^pip install (.*)$", section("reference/installation.md", heading), re.M)[0])
    assert (
        documented == makefile_list(variable) == [each for each in BASE_DEPENDENCIES if Requirement(each).name in names]
    )


def test_make_core_has_the_tools_of_its_extra() -> None:
    assert makefile_list("CORE_TESTS") == EXTRAS["test-core"]


def makefile_list(variable: str) -> list[str]:
    lists = dict(re.findall(r"^(\w+) *:= (.*)$", (ROOT / "Makefile").read_text("utf-8"), re.M))
    return shlex.split(lists[variable].replace("$(CORE)", lists["CORE"]))


def test_no_source_writes_an_install_line_of_its_own() -> None:
    packages = ("conformance", "dsdp", "dsdplab", "dsdpmodels", "dsdproto", "reference_nodes")
    files = [path for package in packages for path in (ROOT / package).rglob("*.py")]
    assert [path for path in files if re.search(rb"pipx? install|dsdp\[", path.read_bytes())] == []


# ---------------------------------------------------------------- advice by kind of install


class Environment:
    """A mock installation of this program, with the metadata that installers write."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.prefix, self.site = folder, folder / "dsdp", folder / "dsdp" / "site"
        (self.site / "dsdp-9.dist-info").mkdir(parents=True)
        (self.site / "dsdp-9.dist-info" / "METADATA").write_text(METADATA)

    def came_from(self, url: str, **more: Any) -> None:
        (self.site / "dsdp-9.dist-info" / "direct_url.json").write_text(json.dumps({"url": url, **more}))

    def from_git(self, url: str = URL) -> None:
        self.came_from(url, vcs_info={"vcs": "git", "commit_id": COMMIT, "requested_revision": "main"})

    def from_wheel(self) -> Path:
        wheel = self.folder / "my files" / "dsdp-9-py3-none-any.whl"
        wheel.parent.mkdir()
        wheel.touch()
        self.came_from(wheel.as_uri(), archive_info={})
        return wheel

    def by_pipx(self, given: str, **more: Any) -> None:
        main = {"package_or_url": given, "pip_args": [], "suffix": "", **more}
        (self.prefix / "pipx_metadata.json").write_text(json.dumps({"main_package": main}))

    def by_uv(self, requirements: str, more: str = "") -> None:
        (self.prefix / "uv-receipt.toml").write_text(f"[tool]\nrequirements = [{requirements}]\n{more}")


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Environment:
    made = Environment(tmp_path)
    monkeypatch.syspath_prepend(made.site)
    monkeypatch.setattr(_provenance, "ROOT", made.site)
    monkeypatch.setattr(sys, "prefix", str(made.prefix))
    monkeypatch.setattr(sys, "executable", "PY")
    monkeypatch.setattr(_install, "find_spec", lambda name: name == "pip")
    return made


def test_pip_with_a_wheel_that_is_there_and_then_gone(install: Environment) -> None:
    wheel = install.from_wheel()
    assert missing_text("zmq.asyncio") == f"zmq is not installed: PY -m pip install '{wheel}[bench]'"
    assert missing_text("trio") == f"trio is not installed: PY -m pip install '{wheel}'"
    assert missing_text("llvmlite") == f"llvmlite is not installed: PY -m pip install '{wheel}[models]'"
    assert missing_text("nonsense") is None
    assert install_elsewhere() == f"copy {wheel} there, and run pipx install ./{wheel.name}"
    assert origin() == ""
    wheel.unlink()
    assert install_command("bench") == """PY -m pip install 'xllamacpp==1; sys_platform != "win32"' 'pyzmq>=27'"""
    assert install_elsewhere() == "run pipx install with the wheel or URL that this machine was installed from"


def test_pip_with_a_folder(install: Environment) -> None:
    install.came_from(install.folder.as_uri(), dir_info={})
    assert install_command("gguf") == f"PY -m pip install '{install.folder}[gguf]'"
    assert install_elsewhere().startswith(f"make a wheel here with pip wheel --no-deps {install.folder}, copy it")
    assert origin() == f"from {install.folder}"


def test_pip_with_git_stays_at_its_commit(install: Environment) -> None:
    install.from_git()
    assert install_command("gguf") == f"PY -m pip install 'dsdp[gguf] @ git+{URL}@{COMMIT}'"
    assert install_elsewhere() == f"run pipx install git+{URL}@{COMMIT}"
    assert origin() == f"from git+{URL} at 0123456789"


def test_local_repository_install_suggests_copying_a_wheel(install: Environment) -> None:
    install.from_git(install.folder.as_uri())
    assert f"pip wheel --no-deps git+{install.folder.as_uri()}@{COMMIT}, copy it" in install_elsewhere()


def test_without_a_record_and_without_pip(install: Environment, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_install, "find_spec", lambda name: None)
    assert install_command("models") == "uv pip install --python PY 'llvmlite>=0.46'"


def test_pipx_keeps_its_extras_and_its_branch(install: Environment) -> None:
    install.from_git()
    install.by_pipx(f"dsdp[plots,torch] @ git+{URL}@main")
    assert install_command("gguf") == f"pipx install --force 'dsdp[gguf,plots,torch] @ git+{URL}@main'"
    assert pip_command("zeroconf") == "pipx runpip dsdp install zeroconf"
    wheel = install.from_wheel()
    install.by_pipx(f"{wheel}[plots]")
    assert install_command("gguf") == f"pipx install --force '{wheel}[gguf,plots]'"
    install.by_pipx(str(wheel), suffix="-old")
    assert install_command("models") == f"pipx runpip dsdp install '{wheel}[models]'"


def test_uv_keeps_its_extras_its_python_and_what_was_added(install: Environment) -> None:
    install.from_git()
    install.by_uv(f'{{ name = "dsdp", extras = ["plots"], git = "{URL}?rev=main" }}', 'python = "3.12"')
    assert install_command("gguf") == f"uv tool install --python 3.12 'dsdp[gguf,plots] @ git+{URL}@main'"
    assert install_elsewhere() == f"run uv tool install git+{URL}@{COMMIT}"
    install.by_uv('{ name = "dsdp" }, { name = "accelerate" }')
    assert install_command("gguf") == f"uv pip install --python PY 'dsdp[gguf] @ git+{URL}@{COMMIT}'"


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"main_package": 1, "url": 2}', "tool = 1"])
@pytest.mark.parametrize("name", ["pipx_metadata.json", "uv-receipt.toml", "site/dsdp-9.dist-info/direct_url.json"])
def test_unknown_install_record_falls_back_to_package_names(install: Environment, name: str, text: str) -> None:
    (install.prefix / name).write_text(text)
    assert install_command("models") == "PY -m pip install 'llvmlite>=0.46'"


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://me:secret@example.org:8/d.git", "git+https://example.org:8/d.git"),
        ("https://secret@example.org/d.git", "git+https://example.org/d.git"),
        ("ssh://git:secret@example.org/d.git", "git+ssh://git@example.org/d.git"),
        ("https://example.org/d.git?token=secret", "PY -m pip install 'llvmlite>=0.46'"),
    ],
)
def test_credentials_are_never_shown(install: Environment, url: str, shown: str) -> None:
    install.from_git(url)
    assert shown in install_command("models")
    assert "secret" not in install_command("models") + install_elsewhere() + origin()


def test_windows_gets_its_own_quotes(install: Environment, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "win32")
    assert install_command("bench") == '''PY -m pip install "xllamacpp==1; sys_platform != 'win32'" "pyzmq>=27"'''


def test_a_checkout_names_its_origin_only_while_that_has_the_same_code(install: Environment) -> None:
    def git(*words: str) -> str:
        command = ["git", "-c", "user.name=n", "-c", "user.email=n@example.org", "-c", "commit.gpgsign=false", *words]
        return subprocess.check_output(command, cwd=install.site, text=True).strip()

    (install.site / "SPEC.md").touch()
    (install.site / "pyproject.toml").write_text('[project]\ndependencies = ["newer>=1"]\noptional-dependencies = {}')
    assert missing_text("newer") == f"newer is not installed: PY -m pip install -e {install.site}"
    assert origin() == f"from the checkout {install.site}"
    git("init", "-q")
    git("add", ".")
    git("commit", "-qm", "first")
    git("remote", "add", "origin", "git@example.org:me/d.git")
    commit = git("rev-parse", "HEAD")
    assert origin() == f"from the checkout {install.site} at {commit[:10]}"
    assert install_elsewhere().startswith("make a wheel here"), "it was never pushed"
    git("update-ref", "refs/remotes/origin/main", "HEAD")
    assert install_elsewhere() == f"run pipx install git+ssh://git@example.org/me/d.git@{commit}"
    git("remote", "set-url", "origin", "https://me:secret@example.org/d.git")
    assert install_elsewhere() == f"run pipx install git+{URL}@{commit}"
    (install.site / "SPEC.md").write_text("changed")
    assert install_elsewhere().startswith("make a wheel here") and origin().endswith(" with changes")

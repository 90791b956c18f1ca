"""Follow docs/start/install.md with real pipx, uv, package index and hub, from an empty folder and home directory."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from tests.support.ports import free_ports
from tests.support.processes import read_event, spawn

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
INHERITED_ENV = (
    "PIP_",
    "UV_INDEX",
    "UV_DEFAULT_INDEX",
    "HF_HUB_",
    "HF_ENDPOINT",
    "SSL_",
    "REQUESTS_",
    "HTTP",
    "NO_PROXY",
)
"""Prefixes of the environment variables needed to reach the index and the hub."""
GIT = "git -c user.name=n -c user.email=n@example.org -c commit.gpgsign=false"


@dataclass
class User:
    home: Path
    environment: dict[str, str]

    def run(self, line: str) -> str:
        done = subprocess.run(line, shell=True, cwd=self.home, env=self.environment, capture_output=True, text=True)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def run_install_advice(self, package: str) -> str:
        """Run the command that the installed copy suggests for a missing package, and return it."""
        code = f"from reference_nodes.cli.packages import missing_text; print(missing_text('{package}'))"
        assert not self.has(package)
        line = self.run(f'{self.python} -c "{code}"').partition(" is not installed: ")[2]
        self.run(line)
        assert self.has(package), line
        return line

    def has(self, package: str) -> bool:
        code = f"from importlib.util import find_spec; print(find_spec('{package}'))"
        return self.run(f'{self.python} -c "{code}"') != "None"

    @property
    def python(self) -> Path:
        return (self.home / ".local/bin/dsdp").resolve().with_name("python")


@pytest.fixture(scope="module")
def install_sources(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A folder with pipx and uv in `tools/`, and a copy of this checkout in `repository/`."""
    folder = tmp_path_factory.mktemp("shop")
    for name in subprocess.check_output(["git", "ls-files", ":!tests"], cwd=ROOT, text=True).splitlines():
        (folder / "repository" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / "repository" / name)
    subprocess.check_call(f"git init -q && git add . && {GIT} commit -qm one", shell=True, cwd=folder / "repository")
    subprocess.run([sys.executable, "-m", "venv", folder / "tools"], check=True)
    subprocess.run([folder / "tools/bin/pip", "install", "-q", "pipx", "uv"], check=True)
    yield folder
    shutil.rmtree(folder)


@pytest.fixture
def user(tmp_path: Path, install_sources: Path) -> Iterator[User]:
    inherited = {name: value for name, value in os.environ.items() if name.upper().startswith(INHERITED_ENV)}
    del inherited["HF_HUB_OFFLINE"]
    path = f"{tmp_path}/.local/bin:{install_sources}/tools/bin:{os.defpath}"
    yield User(tmp_path, inherited | {"HOME": str(tmp_path), "PATH": path})
    shutil.rmtree(tmp_path)


def check_demo_and_up(user: User) -> None:
    assert json.loads(user.run("dsdp demo --max-tokens 8 --json"))["identical"] is True
    port, _, _, http_port = free_ports(4)
    ports = f"--port {port} --http {http_port}"
    command = f"dsdp up --json --unattended --interface lo --no-mdns {ports}".split()
    with spawn(command, graceful=True, cwd=user.home, env=user.environment, text=True) as node:
        assert node.stdout is not None
        ready = read_event(node, "ready")
        fetch = build_opener(ProxyHandler({})).open
        assert b"<title>" in fetch(Request(ready["page"], headers={"Accept": "text/html"})).read()
        body = json.dumps({"messages": [{"role": "user", "content": "Say hi"}], "max_tokens": 4}).encode()
        request = Request(f"{ready['api']}/chat/completions", body, {"Content-Type": "application/json"})
        assert json.load(fetch(request))["choices"][0]["message"]["content"]
    assert (user.home / ".local/share/dsdp/cluster").is_dir() and (user.home / ".local/share/dsdp/models").is_dir()


def test_pipx_with_a_wheel(user: User, install_sources: Path) -> None:
    user.run(f"pip wheel --no-deps git+{(install_sources / 'repository').as_uri()}")
    (wheel,) = user.home.glob("*.whl")
    user.run(f"pipx install ./{wheel.name}")
    assert "from" not in user.run("dsdp --version")
    check_demo_and_up(user)
    assert user.run_install_advice("pytest") == f"pipx install --force '{wheel}[test-core]'"
    wheel.unlink()
    assert user.run_install_advice("pyarrow") == "pipx runpip dsdp install 'pyarrow>=18'"
    user.run("pipx uninstall dsdp")
    assert not (user.home / ".local/bin/dsdp").exists()


def test_uv_with_a_git_url(user: User, install_sources: Path) -> None:
    repository = install_sources / "repository"
    user.run(f"uv tool install --python {install_sources}/tools/bin/python git+{repository.as_uri()}")
    check_demo_and_up(user)
    user.run_install_advice("pytest")
    assert user.run_install_advice("pyarrow").endswith(f"'dsdp[parquet,test-core] @ git+{repository.as_uri()}'")
    commit = user.run(f"cd {repository} && {GIT} commit -q --allow-empty -m two && git rev-parse HEAD")
    user.run("uv tool upgrade dsdp")
    assert user.run("dsdp --version").endswith(f" at {commit[:10]}") and user.has("pytest")
    user.run("uv tool uninstall dsdp")
    assert not (user.home / ".local/bin/dsdp").exists()

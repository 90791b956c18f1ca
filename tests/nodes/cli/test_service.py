"""`dsdp service`, with mocks of the service managers. The unit's own commands really run."""

import codecs
import plistlib
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from reference_nodes.cli import service_command
from reference_nodes.cli.main import main
from reference_nodes.local import boot_service
from reference_nodes.local.boot_service import Launch

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the command selects systemd")


@pytest.fixture
def calls(tmp_path, monkeypatch):
    """Act as an ordinary user with a cluster in an awkward directory. Return the commands that were executed."""
    executed = []
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / 'my "100%" $HOME'))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("HF_TOKEN", "secret")
    assert main(["init"]) == 0
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr(service_command, "_execute", lambda commands: executed.extend(map(" ".join, commands)))
    return executed


def words_of(unit, name):
    """Unquote a line as systemd.syntax(7) says."""
    (line,) = re.findall(rf"^{name}=-?(.*)$", unit, re.MULTILINE)
    return [codecs.decode(each, "unicode_escape").replace("%%", "%") for each in re.findall(r'"([^"]*)"', line)]


def test_install_and_uninstall(calls, tmp_path):
    assert main(["service", "install"]) == 0
    assert [each.split()[-2] for each in calls] == ["--user", "enable-linger", "enable", "start"]
    unit = (path := tmp_path / "systemd/user/dsdp.service").read_text()
    environment = dict(each.split("=", 1) for each in words_of(unit, "Environment"))
    assert environment["DSDP_HOME"] == str(tmp_path / 'my "100%" $HOME') and "secret" not in environment.values()
    script, *start = words_of(unit, "ExecStart")
    assert start == ["up", "--unattended", "--name", "default"]
    assert subprocess.run([script, "key", "list", *start[2:]], env=environment, check=False).returncode == 0
    if shutil.which("systemd-analyze"):
        checked = subprocess.run(["systemd-analyze", "verify", path], capture_output=True, text=True, check=False)
        assert (checked.returncode, checked.stderr) == (0, "")
    assert main(["service", "uninstall"]) == main(["service", "uninstall"]) == 0
    assert calls[4:] == ["systemctl --user stop dsdp", "systemctl --user disable dsdp"] and not path.exists()


@pytest.mark.parametrize("action", ["install", "uninstall"])
def test_a_users_own_unit_is_left_alone(calls, tmp_path, action):
    (path := tmp_path / "systemd/user/dsdp.service").parent.mkdir(parents=True)
    path.write_text("[Service]\n")
    assert (main(["service", action]), calls, path.read_text()) == (1, [], "[Service]\n")


@pytest.mark.parametrize("variable", [("DSDP_API_KEY", "key"), ("DSDP_HOME", "/nonexistent")])
def test_a_service_that_would_run_differently_is_refused(calls, tmp_path, monkeypatch, variable):
    monkeypatch.setenv(*variable)
    assert main(["service", "install"]) != 0 and not calls and not (tmp_path / "systemd").exists()


def test_the_other_systems_run_the_same_command():
    launch = Launch(["/my bin/dsdp"], ["--name", "node"], {"DSDP_HOME": "/100%"}, "ann", Path("/data"))
    job = plistlib.loads(boot_service.launchd(launch).content)
    assert job["ProgramArguments"] == ["/my bin/dsdp", "up", "--unattended", "--name", "node"]
    assert (job["UserName"], job["EnvironmentVariables"]) == ("ann", launch.environment)
    script = boot_service.task_scheduler(launch).content.decode()
    assert 'set "DSDP_HOME=/100%%"\r\n:start\r\n"/my bin/dsdp" "up" "--unattended" "--name" "node"' in script

"""Describe the service that starts an installation's node at boot, for systemd, launchd and Windows. No I/O."""

from __future__ import annotations

import plistlib
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from subprocess import list2cmdline
from typing import NamedTuple

MARKER = "Written by `dsdp service install`"
"""In each file, so that a service that the user has written is never replaced."""
DRAIN_TIMEOUT_S = 600

Command = Sequence[str]


class Launch(NamedTuple):
    """How to run this installation."""

    dsdp: Command
    options: Command
    """those that select the node"""
    environment: Mapping[str, str]
    user: str
    home: Path
    """the data directory"""


class BootService(NamedTuple):
    """A file, and the commands that make the system use it."""

    path: Path
    content: bytes
    enable: Sequence[Command]
    start: Sequence[Command]
    stop: Sequence[Command]
    """may fail if the service is not running"""
    disable: Sequence[Command]
    log: str
    """where to read the node's output"""


def systemd(launch: Launch, config: Path | None) -> BootService:
    """Return a user's unit in the configuration directory ``config``, or a system unit if that is None."""

    def line(*words: str) -> str:
        return " ".join(_systemd_quoted(each).replace("$", "$$") for each in (*launch.dsdp, *words, *launch.options))

    unit = f"""\
# {MARKER}. `dsdp service uninstall` removes it.
[Unit]
Description=DSDP node
Wants=network-online.target
After=network-online.target

[Service]
ExecStart={line("up", "--unattended")}
ExecStop=-{line("drain", "--timeout", str(DRAIN_TIMEOUT_S))}
Environment={" ".join(_systemd_quoted(f"{name}={value}") for name, value in launch.environment.items())}
KillSignal=SIGINT
TimeoutStopSec={DRAIN_TIMEOUT_S + 15}
Restart=on-failure
RestartSec=5

[Install]
WantedBy={"default" if config else "multi-user"}.target
"""
    scope = ["--user"] if config else []
    control = ["systemctl", *scope]
    # Without lingering, a user's services run only while the user is logged in.
    linger = [["loginctl", "enable-linger", launch.user]] if config else []
    return BootService(
        (config / "systemd/user" if config else Path("/etc/systemd/system")) / "dsdp.service",
        unit.encode(errors="surrogateescape"),
        enable=[[*control, "daemon-reload"], *linger, [*control, "enable", "dsdp"]],
        start=[[*control, "start", "dsdp"]],
        stop=[[*control, "stop", "dsdp"]],
        disable=[[*control, "disable", "dsdp"]],
        log=" ".join(["journalctl", *scope, "-u", "dsdp"]),
    )


def _systemd_quoted(word: str) -> str:
    escaped = re.sub(r'[\\"\x00-\x1f]', lambda found: f"\\x{ord(found[0]):02x}", word)
    return f'"{escaped.replace("%", "%%")}"'


def launchd(launch: Launch) -> BootService:
    """Return a daemon that runs as the user. An agent would start only at login."""
    path, log, installed = (
        launch.home / "dsdp.plist",
        launch.home / "dsdp.log",
        "/Library/LaunchDaemons/dsdp.user.plist",
    )
    job = {
        "Label": "dsdp.user",
        "Comment": MARKER,
        "ProgramArguments": [*launch.dsdp, "up", "--unattended", *launch.options],
        "UserName": launch.user,
        "EnvironmentVariables": dict(launch.environment),
        "StandardOutPath": str(log),
        "StandardErrorPath": str(log),
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ExitTimeOut": 75,
        "ProcessType": "Interactive",
    }
    return BootService(
        path,
        plistlib.dumps(job),
        enable=[["sudo", "install", "-m", "644", str(path), installed]],
        start=[["sudo", "launchctl", "bootstrap", "system", installed]],
        stop=[["sudo", "launchctl", "bootout", "system/dsdp.user"]],
        disable=[["sudo", "rm", "-f", installed]],
        log=str(log),
    )


def task_scheduler(launch: Launch) -> BootService:
    """Return a script that restarts the node after failures, and the task that runs it without a login."""
    path, log = launch.home / "dsdp-service.cmd", launch.home / "dsdp.log"
    command = " ".join(f'"{each}"' for each in (*launch.dsdp, "up", "--unattended", *launch.options))
    lines = [
        f"@rem {MARKER}",
        "@chcp 65001 >nul",
        *(f'set "{name}={value}"' for name, value in launch.environment.items()),
        ":start",
        f'{command} >>"{log}" 2>&1',
        "if errorlevel 1 (ping -n 6 127.0.0.1 >nul & goto start)",
    ]
    task = ["/tn", "dsdp-user"]
    create = ["/create", "/f", *task, "/sc", "onstart", "/ru", launch.user, "/np", "/tr", list2cmdline([path])]
    return BootService(
        path,
        "".join(f"{each.replace('%', '%%')}\r\n" for each in lines).encode(),
        enable=[["schtasks", *create]],
        start=[["schtasks", "/run", *task]],
        stop=[[*launch.dsdp, "drain", "--home", str(launch.home), *launch.options], ["schtasks", "/end", *task]],
        disable=[["schtasks", "/delete", "/f", *task]],
        log=str(log),
    )

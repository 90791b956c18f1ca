"""``dsdp service``: make this installation's node start at boot."""

from __future__ import annotations

import argparse
import getpass
import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from dsdproto.errors import NodeError
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_node, home_of
from reference_nodes.errors import UsageError
from reference_nodes.local import boot_service
from reference_nodes.local.boot_service import MARKER, BootService, Command, Launch
from reference_nodes.paths import replace_file

INHERITED = (
    "DSDP_CACHE", "DSDP_LIBLLAMA", "DSDP_NO_GPU", "HF_HOME", "HF_HUB_CACHE", "HF_HUB_OFFLINE", "OLLAMA_MODELS",
    "XDG_CACHE_HOME", "CUDA_VISIBLE_DEVICES", "LD_LIBRARY_PATH",
)  # fmt: skip
"""The variables that say where models and libraries are. None holds a secret, since others can read the file."""


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "service",
        run,
        COMMANDS["service"],
        "Make `dsdp up` start at boot and restart after a failure, as this user, from this installation, and with its "
        "saved options. Run `dsdp up` once first. `uninstall` stops the service and removes it, and keeps all data. "
        "It needs systemd on Linux, sudo on macOS, and an administrator's terminal on Windows.",
        "dsdp service install\ndsdp service uninstall",
    )
    parser.add_argument("action", choices=("install", "uninstall"), help="what to do")
    add_node(parser)


def run(args: argparse.Namespace) -> int:
    service = _service(args)
    if service.path.exists() and MARKER.encode() not in service.path.read_bytes():
        raise NodeError(f"{service.path} was not written by this command.", "Remove that service first.")
    if args.action == "install":
        _install(service, args)
    elif service.path.exists():
        for command in service.stop:
            with suppress(NodeError):
                _execute([command])
        _execute(service.disable)
        service.path.unlink()
        print("removed the service; the models and this machine's membership remain")
    else:
        print("no service is installed")
    return 0


def _service(args: argparse.Namespace) -> BootService:
    home = home_of(args).absolute()
    environment = {"DSDP_HOME": str(home), "HOME": str(Path.home())}
    environment |= {name: os.environ[name] for name in INHERITED if name in os.environ}
    # The script inside a pipx or uv environment keeps its path across upgrades, and needs no PATH.
    script = shutil.which("dsdp", path=sysconfig.get_path("scripts")) or sys.argv[0]
    launch = Launch([os.path.abspath(script)], ["--name", args.name], environment, getpass.getuser(), home)
    if sys.platform == "win32":
        return boot_service.task_scheduler(launch)
    if sys.platform == "darwin":
        return boot_service.launchd(launch)
    config = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    return boot_service.systemd(launch, config if os.geteuid() else None)


def _install(service: BootService, args: argparse.Namespace) -> None:
    from reference_nodes.http.base.options import KEY_VARIABLE
    from reference_nodes.local.pid_file import process_of
    from reference_nodes.trust import load_identity

    if KEY_VARIABLE in os.environ:
        advice = "Save the key with `dsdp up --api-key-file FILE`, and unset the variable"
        raise UsageError(f"the service would not have ${KEY_VARIABLE}. {advice}")
    if "archive-v0" in Path(sys.prefix).parts:
        raise UsageError("uvx may delete this environment at any time. Install dsdp with `uv tool install` first")
    directory = load_identity(home_of(args), args.name, check=False).directory
    is_new = not service.path.exists()
    service.path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(service.path, service.content, 0o644)
    try:
        _execute(service.enable)
    except NodeError:
        if is_new:
            service.path.unlink()
        raise
    if process_of(directory) is None:
        _execute(service.start)
        print(f"the node is starting, and will start at every boot\nlog: {service.log}")
    else:
        print("the node will start at every boot. To restart it as a service now, run `dsdp stop` and this command")


def _execute(commands: Iterable[Command]) -> None:
    for command in commands:
        try:
            subprocess.run(command, check=True)
        except FileNotFoundError:
            advice = "Have this system's service manager run `dsdp up --unattended`."
            raise NodeError(f"{command[0]} is not installed.", advice) from None
        except subprocess.CalledProcessError:
            raise NodeError(f"`{' '.join(command)}` failed.", "Fix what it reports, and try again.") from None

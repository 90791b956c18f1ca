"""Headless Firefox on a LAN machine, with the subset of the Chromium driver's API that ``BrowserUser`` uses."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from dsdplab.bench.chromium import Browser
from tests.lan.processes import DIE_WITH_PARENT, HANG_TIMEOUT_S
from tests.support.processes import spawn

RELAY = "until exec 3<>/dev/tcp/127.0.0.1/2828; do sleep 0.2; done 2>/dev/null; cat <&3 & exec cat >&3"
"""Relays stdin and stdout to Marionette, which listens in the machine's namespace."""


class Firefox(contextlib.ExitStack):
    """A context manager for Firefox. ``command`` is the prefix that runs a program on its machine."""

    def __init__(self, command: Sequence[str], profile: Path) -> None:
        super().__init__()
        profile.mkdir()
        (profile / "user.js").write_text('user_pref("network.proxy.type", 0);\n')
        firefox = ["firefox-esr", "--headless", "--marionette", "--no-remote", "--profile", str(profile)]
        quiet: dict[str, Any] = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self._start([*command, *firefox], env=os.environ | {"HOME": str(profile)}, **quiet)
        relay = ["timeout", str(10 * HANG_TIMEOUT_S), "bash", "-c", RELAY]
        self._relay = self._start([*command, *relay], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._next()
        self.call("WebDriver:NewSession", timeouts={"script": 600_000})

    def _start(self, command: Sequence[str], **more: Any) -> Any:
        return self.enter_context(spawn([*DIE_WITH_PARENT, *command], graceful=True, **more))

    def call(self, method: str, **parameters: Any) -> Any:
        """Send a Marionette command. Raise RuntimeError if it fails."""
        message = json.dumps([0, 1, method, parameters]).encode()
        self._relay.stdin.write(b"%d:%b" % (len(message), message))
        self._relay.stdin.flush()
        _, _, error, result = self._next()
        if error:
            raise RuntimeError(f"{method}: {error}")
        return result

    def _next(self) -> Any:
        length = b""
        while (byte := self._relay.stdout.read(1)).isdigit():
            length += byte
        assert byte == b":", "Firefox exited"
        return json.loads(self._relay.stdout.read(int(length)))

    def visit(self, address: str) -> None:
        self.call("WebDriver:Navigate", url=address)

    def js(self, expression: str) -> Any:
        """The value of an expression. Statements, which only Chromium's driver evaluates, run and give None."""
        script = expression if expression.startswith("for ") else f"return ({expression})"
        return self.call("WebDriver:ExecuteScript", script=script)["value"]

    until = Browser.until

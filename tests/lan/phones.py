"""A test network: a machine with `dsdp up` and its owner's browser, and a phone with only a browser."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from dsdplab.bench.chromium import Browser, find_chromium
from tests.lan.fresh_machines import FreshMachines
from tests.lan.namespaces import open_namespaces, run
from tests.lan.terminals import Terminal
from tests.support.guest_page import BrowserUser

CHROMIUM_WRAPPER = """#!/bin/bash
for word; do [[ $word = --user-data-dir=* ]] && profile=${{word#*=}}/Default; done
mkdir "$profile" && echo {preferences} > "$profile/Preferences"
exec {command} "$@"
"""
"""A Chromium wrapper script that writes user preferences into the driver's profile."""
LOAD_TIMEOUT_S = 600.0
"""Timeout in seconds for downloading and loading a model."""


class Home(FreshMachines):
    """The machines "server" and "phone". Models come from the folder ``hub``."""

    node: Terminal
    owner: BrowserUser

    def up(self, options: str = "") -> None:
        """Start the node, and have its owner open the page that it prints."""
        self.node = self.type("server", f"dsdp up {options}")
        self.node.wait_for_output("dsdp url", LOAD_TIMEOUT_S)
        self.owner.open(self.type("server", "dsdp url").wait_for_exit().strip())
        self.owner.sees("Runs ", LOAD_TIMEOUT_S)

    def new_qr_code(self) -> str:
        """Create a QR code, and read it from the owner's screen."""
        self.owner.browser.js("document.getElementById('phone').close()")
        return self.owner.show_code(self.folder / "screen.png")

    def ask_without_drafts(self, question: str, tokens: int = 40, **settings: Any) -> str:
        """Return the response without drafts, from the owner's page."""
        self.owner.browser.js("document.getElementById('phone').close()")
        self.owner.ask(question, tokens, drafts=False, **settings)
        text, _ = self.owner.answer()
        self.owner.sees("generated without drafts")
        return text

    @contextlib.contextmanager
    def browser(self, machine: str, *flags: str, preferences: Any = None) -> Iterator[BrowserUser]:
        """Start Chromium on a machine, with a fresh profile."""
        command = shlex.join([*self.command(machine), str(find_chromium()), "--no-proxy-server", *flags])
        script = Path(tempfile.mkdtemp(dir=self.folder)) / "start"
        script.write_text(
            CHROMIUM_WRAPPER.format(command=command, preferences=shlex.quote(json.dumps(preferences or {})))
        )
        script.chmod(0o700)
        with Browser(str(script)) as browser:
            yield BrowserUser(browser)

    # ------------------------------------------------------------ phone faults

    def received(self) -> int:
        """Return the bytes that the phone has received."""
        (device,) = json.loads(run(*self.command("phone"), "ip", "-s", "-j", "link", "show", "eth0"))
        return int(device["stats64"]["rx"]["bytes"])

    @contextlib.contextmanager
    def drop_after(self, size: int) -> Iterator[None]:
        """Drop all traffic to the phone after ``size`` more bytes."""
        chain = f"chain in {{ type filter hook input priority 0; quota over {size} bytes drop; }}"
        rules = f"table inet deaf {{ {chain}; }}"
        run(*self.command("phone"), "nft", "-f", "-", text=rules)
        try:
            yield
        finally:
            run(*self.command("phone"), "nft", "delete table inet deaf")

    @contextlib.contextmanager
    def off_the_wifi(self) -> Iterator[None]:
        """Remove the phone's address, which breaks its connections."""
        address = (f"{self.lan.ip('phone')}/24", "dev", "eth0")
        run(*self.command("phone"), "ip", "address", "delete", *address)
        try:
            yield
        finally:
            run(*self.command("phone"), "ip", "address", "add", *address)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Suspend the phone's processes without notifying the page."""
        self._signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal(signal.SIGCONT)

    def _signal(self, which: signal.Signals) -> None:
        for pid in run("ip", "netns", "pids", self.lan.namespace("phone")).split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), which)


@contextlib.contextmanager
def open_home(folder: Path) -> Iterator[Home]:
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)  # pytest would keep the models for three runs
        home = Home(stack.enter_context(open_namespaces(("server", "phone"), None)), folder, stack)
        home.serve_hub(folder / "hub", stack)
        home.owner = stack.enter_context(home.browser("server"))
        home.owner.browser.size(1280, 800)
        yield home

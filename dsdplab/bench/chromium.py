"""Control headless Chromium over a pipe with the DevTools protocol, for tests and benchmarks."""

from __future__ import annotations

import base64
import copy
import itertools
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from types import TracebackType
from typing import Any

from reference_nodes.errors import UsageError

NAMES = ("chromium", "chromium-browser", "google-chrome", "chrome")
FLAGS = (
    "--headless", "--no-sandbox", "--disable-gpu", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-default-apps", "--remote-debugging-pipe",
    # Even a headless browser starts renderers for its address bar, which more than doubles its startup cost.
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup",
)  # fmt: skip


def find_chromium() -> str | None:
    """Return the browser's path, or None if it is not installed."""
    return next((path for name in NAMES if (path := shutil.which(name))), None)


def require_chromium() -> str:
    """Return the browser's path. Raises :class:`UsageError` if it is not installed."""
    if (path := find_chromium()) is None:
        raise UsageError("this needs a Chromium, which is not installed here; on Debian: apt install chromium")
    return path


class Browser:
    """One page in a browser with a temporary profile. Use it as a context manager.

    :param path: the browser executable.
    """

    def __init__(self, path: str) -> None:
        self.events: list[dict[str, Any]] = []
        self._profile = tempfile.mkdtemp(prefix="dsdp-chromium-")
        to_browser, self._write = os.pipe()
        self._read, from_browser = os.pipe()
        # The browser reads commands from descriptor 3 and writes responses to 4.
        redirected = f'exec "$@" 3<&{to_browser} 4>&{from_browser}'
        self._process = subprocess.Popen(
            ["bash", "-c", redirected, "bash", path, *FLAGS, f"--user-data-dir={self._profile}", "about:blank"],
            pass_fds=(to_browser, from_browser),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(to_browser)
        os.close(from_browser)
        self._buffer = bytearray()
        self._numbers = itertools.count(1)
        self._session: str | None = None

    def __enter__(self) -> Browser:
        targets = self.call("Target.getTargets")["targetInfos"]
        (page,) = (target["targetId"] for target in targets if target["type"] == "page")
        return self._attach(page)

    def new_tab(self) -> Browser:
        """Open another page of this browser, in its own window so that both are visible. It shares ``events``."""
        tab = copy.copy(self)
        tab._session = None
        return tab._attach(tab.call("Target.createTarget", url="about:blank", newWindow=True)["targetId"])

    def _attach(self, page: str) -> Browser:
        self._session = self.call("Target.attachToTarget", targetId=page, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._process.kill()
        self._process.wait()
        os.close(self._write)
        os.close(self._read)
        shutil.rmtree(self._profile, ignore_errors=True)

    def call(self, method: str, **parameters: Any) -> Any:
        """Send a command and return its result, storing any events that come first. Raises RuntimeError on an error."""
        number = next(self._numbers)
        message: dict[str, Any] = {"id": number, "method": method, "params": parameters}
        if self._session:
            message["sessionId"] = self._session
        os.write(self._write, json.dumps(message).encode() + b"\0")
        while True:
            answer = self._next()
            if answer.get("id") == number:
                if "error" in answer:
                    raise RuntimeError(f"{method}: {answer['error']}")
                return answer["result"]
            self.events.append(answer)

    def open(self, path: Path, fragment: str = "") -> None:
        """Clear the stored events, open a file and wait for it to load."""
        self.visit(path.as_uri() + fragment)

    def visit(self, address: str) -> None:
        """Clear the stored events, open a URL and wait for it to load."""
        self.events.clear()
        self.call("Page.navigate", url=address)
        loaded = ("Page.loadEventFired", self._session)
        while not any((event.get("method"), event.get("sessionId")) == loaded for event in self.events):
            self.events.append(self._next())

    def js(self, expression: str) -> Any:
        """Evaluate an expression in the page and return its value. Raises RuntimeError if it throws."""
        answer = self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        if "exceptionDetails" in answer:
            raise RuntimeError(str(answer["exceptionDetails"]))
        return answer["result"].get("value")

    def until(self, condition: str, seconds: float = 60.0) -> None:
        """Wait until an expression in the page is true. Raises TimeoutError."""
        # The polling loop runs inside the page.
        watch = f"""new Promise((done) => {{
            const end = performance.now() + {1000 * seconds};
            const look = () => {{
                if ({condition}) done(true);
                else if (performance.now() > end) done(false);
                else setTimeout(look, 20);
            }};
            look();
        }})"""
        if not self.js(watch):
            raise TimeoutError(
                f"{condition} is still false after {seconds:g} s; page text: {self.js('document.body.innerText')}"
            )

    def type(self, selector: str, text: str) -> None:
        """Type text into the field that matches ``selector``."""
        self.js(f"document.querySelector({json.dumps(selector)}).focus()")
        self.call("Input.insertText", text=text)

    def press(self, key: str) -> None:
        """Press Enter, Escape or Tab."""
        code = {"Enter": 13, "Escape": 27, "Tab": 9}[key]
        text = {"text": "\r"} if key == "Enter" else {}
        for kind in ("keyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=kind, key=key, code=key, windowsVirtualKeyCode=code, **text)

    def size(self, width: int, height: int, mobile: bool = False) -> None:
        """Set the window size in CSS pixels. ``mobile`` also sets a device pixel ratio of 2."""
        scale = 2 if mobile else 1
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=scale, mobile=mobile
        )

    def picture(self, path: Path) -> None:
        """Save a PNG screenshot of the window."""
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))

    def dark(self, on: bool) -> None:
        """Emulate the system's preference for a dark or light color scheme."""
        value = "dark" if on else "light"
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": value}])

    def _next(self) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            chunk = os.read(self._read, 1 << 16)
            if not chunk:
                raise RuntimeError("the browser has exited")
            self._buffer += chunk
        message = self._buffer[: self._buffer.index(0)]
        del self._buffer[: len(message) + 1]
        return json.loads(message)

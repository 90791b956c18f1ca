"""Helpers for guest page tests: a draft model, and a simulated browser user."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import numpy as np

from dsdplab.bench.chromium import Browser
from dsdpmodels.files.safetensors_files import bf16_bits, write_safetensors
from tests.support.tiny_hf import PIECES, config_json, random_tensors, tokenizer_json, write_tokenizer

TEMPLATE = "{% for message in messages %}{{ message.content }}\n{% endfor %}"
READY_TO_DRAFT = "This device is ready to draft"
ANDROID = "Mozilla/5.0 (Linux; Android 10; K) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0 Mobile Safari/537.36"
FINISHED_ANSWER = "document.querySelector('#now > .answer:last-child:not(.open)')"
GREEDY = """for (const id of ["temperature", "top_k", "top_p", "repeat_penalty"]) {
    const field = document.getElementById(id);
    if (!field) continue;
    field.value = id === "temperature" ? 0 : "";
    field.dispatchEvent(new Event("input"));
}"""
"""Selects greedy decoding without a penalty, also in older web UIs."""


def write_model(directory: Path, wide: int = 128) -> Path:
    """Write a random model that generates letters endlessly.

    Its MLPs are zero-padded to ``wide``. The padding changes no logit, but is read for each token like real weights:
    768 bytes per unit, or 240 at four bits.
    """
    weights, vocabulary = random_tensors(), tokenizer_json()["model"]["vocab"]
    letters = [vocabulary[piece] for piece in PIECES if piece.strip("▁").isalpha()]
    head = np.zeros_like(weights["lm_head.weight"])
    head[letters] = 4 * weights["lm_head.weight"][letters]
    weights["lm_head.weight"] = head
    stored = {name: bf16_bits(value) for name, value in weights.items()}
    for name in [name for name in stored if ".mlp." in name]:
        stored[name] = np.pad(stored[name], [(0, wide - 128 if side == 128 else 0) for side in stored[name].shape])
    write_tokenizer(directory, {"chat_template": TEMPLATE})
    write_safetensors(directory / "model.safetensors", stored)
    config = config_json(intermediate_size=wide, dtype="bfloat16", max_position_embeddings=1024)
    (directory / "config.json").write_text(json.dumps(config))
    return directory


class BrowserUser:
    """A simulated browser user, who interacts only with visible elements."""

    def __init__(self, browser: Browser) -> None:
        self.browser = browser

    def emulate_phone(self) -> BrowserUser:
        self.browser.size(390, 780, mobile=True)
        self.browser.call("Emulation.setUserAgentOverride", userAgent=ANDROID)
        return self

    def open(self, address: str) -> None:
        self.browser.visit("about:blank")  # a fragment alone would not load it again
        self.browser.visit(address)

    def text(self) -> str:
        return str(self.browser.js("document.body.innerText"))

    def sees(self, text: str, seconds: float = 90.0) -> None:
        """Wait until the page shows this text."""
        self.browser.until(f"document.body.innerText.includes({json.dumps(text)})", seconds)

    def click(self, text: str) -> None:
        """Click the visible button, label or summary with this text."""
        all_of_them = "[...document.querySelectorAll('button, label, summary')]"
        found = f"{all_of_them}.find((each) => each.checkVisibility() && each.innerText.trim() === {json.dumps(text)})"
        self.browser.until(found)
        self.browser.js(f"{found}.click()")

    def hide(self, hidden: bool) -> None:
        """Minimise the window, or bring it back."""
        window = self.browser.call("Browser.getWindowForTarget")["windowId"]
        state = "minimized" if hidden else "normal"
        self.browser.call("Browser.setWindowBounds", windowId=window, bounds={"windowState": state})
        self.browser.until(f"document.hidden === {json.dumps(hidden)}")

    def show_code(self, picture: Path) -> str:
        """Click "Add a phone", and return the QR code decoded from a screenshot."""
        self.click("Add a phone")
        self.sees("Scan this")
        self.browser.picture(picture)
        read = subprocess.run(["zbarimg", "-q", "--raw", "--nodbus", picture], capture_output=True, check=True)
        return read.stdout.decode().strip()

    def ask(self, question: str, tokens: int = 40, **settings: Any) -> None:
        """Send a prompt in a new chat. ``settings`` are keyed by field id."""
        fields = {"question": question, "longest": tokens, "seed": "", "drafts": True, **settings}
        self.click("New chat")
        self.browser.js(GREEDY)
        self.browser.js(f"""for (const [id, value] of Object.entries({json.dumps(fields)}))
            document.getElementById(id)[typeof value === "boolean" ? "checked" : "value"] = value""")
        self.click("Send")
        self.browser.until("document.querySelector('.answer')")

    def answer(self, seconds: float = 120.0) -> tuple[str, str]:
        """Wait for the response. Return its text, and the part attributed to this device."""
        self.browser.until(FINISHED_ANSWER, seconds)
        error = self.browser.js(f"{FINISHED_ANSWER}.querySelector('.fault')?.textContent")
        assert not error, f"the response ended with an error: {error}"
        marked = f"[...{FINISHED_ANSWER}.querySelectorAll('.text [title=\"drafted by this device\"]')]"
        return (
            self.browser.js(f"{FINISHED_ANSWER}.querySelector('.text').textContent"),
            self.browser.js(f"{marked}.map((each) => each.textContent).join('')"),
        )

    def uncaught_errors(self) -> list[str]:
        """Return the uncaught exceptions since the page was loaded."""
        return [str(event) for event in self.browser.events if event.get("method") == "Runtime.exceptionThrown"]

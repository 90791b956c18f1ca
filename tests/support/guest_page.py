"""What tests of the guests' page share: a model to draft with, and what people do in a browser."""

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
DRAFTS = "This device is ready to draft"
ANDROID = "Mozilla/5.0 (Linux; Android 10; K) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0 Mobile Safari/537.36"
ENDED = "document.querySelector('#now > .answer:last-child:not(.open)')"
GREEDY = """for (const id of ["temperature", "top_k", "top_p", "repeat_penalty"]) {
    const field = document.getElementById(id);
    if (!field) continue;
    field.value = id === "temperature" ? 0 : "";
    field.dispatchEvent(new Event("input"));
}"""
"""Selects greedy decoding without a penalty, also in older web UIs."""


def write_model(directory: Path, wide: int = 128) -> Path:
    """A random model that says letters without end. Its MLPs are filled up to ``wide`` with zeros, which change no
    logit and are read for each token as real weights are: 768 bytes for each unit, or 240 in four bits.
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


class Person:
    """Somebody at a browser, who sees and touches only what the page shows."""

    def __init__(self, browser: Browser) -> None:
        self.browser = browser

    def take_phone(self) -> Person:
        self.browser.size(390, 780, mobile=True)
        self.browser.call("Emulation.setUserAgentOverride", userAgent=ANDROID)
        return self

    def open(self, address: str) -> None:
        self.browser.visit("about:blank")  # a fragment alone would not load it again
        self.browser.visit(address)

    def text(self) -> str:
        return str(self.browser.js("document.body.innerText"))

    def sees(self, text: str, seconds: float = 90.0) -> None:
        self.browser.until(f"document.body.innerText.includes({json.dumps(text)})", seconds)

    def click(self, text: str) -> None:
        """The button, label or fold in sight that says this."""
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
        """Press "Add a phone"; gives what a camera reads off the screen."""
        self.click("Add a phone")
        self.sees("Scan this")
        self.browser.picture(picture)
        read = subprocess.run(["zbarimg", "-q", "--raw", "--nodbus", picture], capture_output=True, check=True)
        return read.stdout.decode().strip()

    def ask(self, question: str, tokens: int = 40, **settings: Any) -> None:
        """In a new chat. ``settings``: by the ids of their fields."""
        fields = {"question": question, "longest": tokens, "seed": "", "drafts": True, **settings}
        self.click("New chat")
        self.browser.js(GREEDY)
        self.browser.js(f"""for (const [id, value] of Object.entries({json.dumps(fields)}))
            document.getElementById(id)[typeof value === "boolean" ? "checked" : "value"] = value""")
        self.click("Send")
        self.browser.until("document.querySelector('.answer')")

    def answer(self, seconds: float = 120.0) -> tuple[str, str]:
        """Once it has ended: its text, and the part of that which is marked as this device's."""
        self.browser.until(ENDED, seconds)
        assert not self.browser.js(f"{ENDED}.querySelector('.fault')?.textContent")
        marked = f"[...{ENDED}.querySelectorAll('.text [title=\"drafted by this device\"]')]"
        return (
            self.browser.js(f"{ENDED}.querySelector('.text').textContent"),
            self.browser.js(f"{marked}.map((each) => each.textContent).join('')"),
        )

    def thrown(self) -> list[str]:
        """Exceptions that nothing caught, since the page was loaded."""
        return [str(event) for event in self.browser.events if event.get("method") == "Runtime.exceptionThrown"]

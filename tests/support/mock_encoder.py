"""A tiny model that reads images, and an encoder for it that needs no worker process."""

from __future__ import annotations

import json
import threading
from hashlib import sha256
from pathlib import Path

import numpy as np

from dsdpmodels._vision import EncodedImage, ImageError, ImageOutline
from dsdpmodels.files.safetensors_files import bf16_bits
from dsdproto._images import make_image
from tests.support.tiny_hf import config_json, tokenizer_json, write_folder, write_tokenizer

PLACEHOLDER = len(tokenizer_json()["model"]["vocab"])
FRAME = PLACEHOLDER + 1  # The token before and after each tile's placeholder tokens.
NUM_ROWS = 16  # Embeddings per image tile.
CONTEXT = 512
DAMAGED = b"damaged"
CRASHING = b"crashing"
PARTS = "{% for p in m.content %}{{ '<image>' if p.type == 'image' else p.text }}{% endfor %}"
TEMPLATE = "{% for m in messages %}{{ m.role }}:" + PARTS + "\n\n{% endfor %}"
"""It takes only lists of parts, like SmolVLM's original template."""


def write_vision_model(directory: Path, template: str = TEMPLATE) -> Path:
    write_folder(directory)
    added = tokenizer_json()["added_tokens"]
    for number, content in enumerate(("<image>", "<frame>", "<unused>"), PLACEHOLDER):
        added.append(added[0] | {"id": number, "content": content})
    write_tokenizer(directory, {"chat_template": template}, added_tokens=added)
    config = {"model_type": "idefics3", "text_config": config_json(max_position_embeddings=CONTEXT)}
    (directory / "config.json").write_text(json.dumps(config), "utf-8")
    return directory


class MockEncoder:
    """Derives random rows from a file's digest. High detail gives two tiles. Clear ``unblocked`` to make it wait."""

    marker = "<image>"

    def __init__(self, monkeypatch) -> None:
        self.files: list[bytes] = []
        self.num_closed = 0
        self.started = threading.Semaphore(0)
        self.unblocked = threading.Event()
        self.unblocked.set()
        monkeypatch.setattr("reference_nodes.text.images.pool.open_encoder", lambda *_: self)

    def encode(self, data: bytes, detail: str = "auto") -> EncodedImage:
        self.files.append(data)
        self.started.release()
        self.unblocked.wait()
        if data == DAMAGED:
            raise ImageError("the file is not an image", "invalid_image")
        if data == CRASHING:
            raise ImageError("the encoder exited", "failed")
        return encode_image(data, detail)

    def outline(self, data: bytes) -> ImageOutline:
        if data == DAMAGED:
            self.files.append(data)
            raise ImageError("the file is not an image", "invalid_image")
        low = ["<frame>", (1, NUM_ROWS), "<frame>"]
        return ImageOutline({"low": low, "auto": low, "high": low + low[1:]}, 64, self.marker)

    def close(self) -> None:
        self.num_closed += 1
        self.unblocked.set()


def encode_image(data: bytes, detail: str = "auto") -> EncodedImage:
    rng = np.random.default_rng(list(sha256(data).digest()))
    tokens = [FRAME]
    tiles = []
    for _ in range(2 if detail == "high" else 1):
        rows = bf16_bits(rng.standard_normal((NUM_ROWS, 64), np.float32))
        tiles.append(make_image(len(tokens), 1, NUM_ROWS, rows.tobytes()))
        tokens += [PLACEHOLDER] * NUM_ROWS + [FRAME]
    return EncodedImage(tuple(tokens), tuple(tiles))

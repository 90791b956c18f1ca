"""The detail "auto" keeps small print readable, and spends nothing on pictures without any."""

import io
import random

import numpy as np
import ollama
import pytest
from PIL import Image, ImageDraw, ImageFont

from dsdpmodels._vision._config import BILINEAR, GEMMA3, GEMMA4, QWEN, SMOLVLM, Geometry
from dsdpmodels._vision._layout import layout, outline
from dsdpmodels.files._hub.cache import HubName, is_whole
from dsdpmodels.files.models_store import locate
from tests.support.http_node import http_server

TRAINED = "HuggingFaceTB/SmolVLM-500M-Instruct"
SMOL = Geometry(SMOLVLM, BILINEAR, 64, 512, 2048)
SCREENS = [(1920, 1080), (1366, 768), (2560, 1440), (1440, 900), (1280, 720)]
THEMES = [("black", "white"), ("silver", "#202124")]


def screenshot(seed):
    """Return a screen with one dialog in 16-pixel text, and the code in it."""
    rng = random.Random(seed)
    ink, paper = THEMES[seed % 2]
    picture = Image.new("RGB", SCREENS[seed % 5], "steelblue")
    left, top = (rng.randrange(side - 400) for side in picture.size)
    code = str(rng.randrange(10000, 100000))
    draw = ImageDraw.Draw(picture)
    draw.rectangle((left, top, left + 400, top + 200), paper)
    draw.text((left + 20, top + 40), f"The upload failed.\nError code: {code}", ink, ImageFont.load_default(16))
    return picture, code


def grids(picture, geometry, detail="auto"):
    return [part for part in outline(picture, geometry, detail) if not isinstance(part, str)]


def test_screenshots_keep_their_resolution():
    assert [len(grids(screenshot(seed)[0], SMOL)) for seed in range(10)] == [13, 7, 13, 7, 7] * 2
    picture = screenshot(0)[0]
    assert grids(picture, Geometry(QWEN, BILINEAR, 32)) == [(34, 60)]
    assert len(grids(picture, SMOL, "low")) == 1


@pytest.mark.parametrize("size", [(640, 480), (4032, 3024)])
def test_large_letters_and_sensor_noise_need_one_tile(size):
    picture = Image.new("L", size, "silver")
    ImageDraw.Draw(picture).text((50, 50), "HOUSE", "black", ImageFont.load_default(size[0] // 6))
    noise = np.random.default_rng(0).integers(0, 24, size[::-1], np.uint8)
    assert len(grids(Image.fromarray(np.asarray(picture) + noise), SMOL)) == 1


@pytest.mark.parametrize("family", [SMOLVLM, QWEN, GEMMA3, GEMMA4], ids=lambda family: family.projector)
def test_outline_predicts_the_layout(family):
    geometry = Geometry(family, BILINEAR, 4, 16, 64, min_pixels=16, max_rows=560)
    rng = random.Random(0)
    for size in [(1, 1), (1, 200), *((rng.randint(2, 200), rng.randint(2, 200)) for _ in range(10))]:
        picture = Image.frombytes("L", size, rng.randbytes(size[0] * size[1]))
        for detail in ("low", "auto", "high"):
            parts = layout(picture, geometry, detail)
            expected = [part if isinstance(part, str) else (part.height // 4, part.width // 4) for part in parts]
            assert outline(picture, geometry, detail) == expected


def read_with_transformers(picture, question):
    import torch
    import transformers

    folder = locate(TRAINED).path
    processor = transformers.AutoProcessor.from_pretrained(folder)
    model = transformers.AutoModelForImageTextToText.from_pretrained(folder, dtype=torch.float32)
    content = [{"type": "image"}, {"type": "text", "text": question}]
    text = processor.apply_chat_template([{"role": "user", "content": content}], add_generation_prompt=True)
    inputs = processor(text=text, images=[picture], return_tensors="pt")
    tokens = model.generate(**inputs, max_new_tokens=16, do_sample=False)
    return processor.decode(tokens[0, inputs["input_ids"].shape[1] :])


@pytest.mark.campaign
@pytest.mark.skipif(not is_whole(HubName(TRAINED)), reason=f"needs dsdp pull {TRAINED}")
def test_trained_model_reads_screenshots_as_transformers_does(tmp_path):
    """transformers only has to try those that we miss, which makes the test stricter and faster."""
    question = "What is the error code?"
    missed = []
    with http_server(tmp_path, TRAINED) as server, ollama.Client(server.address) as client:
        for picture, code in map(screenshot, range(10)):
            picture.save(file := io.BytesIO(), "PNG")
            options = {"temperature": 0, "num_predict": 16}
            answer = client.generate(TRAINED, question, images=[file.getvalue()], options=options).response
            print(picture.size, code, answer)
            if code not in answer:
                missed.append((picture, code))
    assert len(missed) <= 5
    assert sum(code in read_with_transformers(picture, question) for picture, code in missed) <= 1

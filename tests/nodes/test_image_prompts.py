"""Prompts with images: chat templates, token boundaries, and a comparison with transformers' processor."""

import json
import random
from dataclasses import replace
from itertools import groupby

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto._images import make_image
from reference_nodes.http.completion.request import read_chat
from reference_nodes.request_error import TOO_LONG, RequestError
from reference_nodes.text.image_input import PromptImage, content_of
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.build import build_prompt
from reference_nodes.text.request import ResponsePrefix
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.mock_encoder import FRAME, NUM_ROWS, PARTS, PLACEHOLDER, TEMPLATE, encode_image, write_vision_model
from tests.support.templates import RESTRICTED, each

EMPTY = read_chat({"messages": [{"role": "user", "content": ""}]})
EXPANDED = f"<frame>{'<image>' * NUM_ROWS}<frame>"


def image(data=b"a", detail="auto"):
    encoded = encode_image(data, detail)
    return PromptImage("<image>", encoded.tokens, encoded.images)


def message(role, *parts, **fields):
    return {"role": role, "content": content_of(parts), **fields}


def target_in(directory, template=TEMPLATE):
    return Target("tiny", Vocabulary(str(write_vision_model(directory, template))), 8192, True)


def prompt_for(target, *messages, **fields):
    prompt = build_prompt(target, replace(EMPTY, messages=messages, **fields))
    placeholders = [index for index, token in enumerate(prompt.tokens) if token == PLACEHOLDER]
    assert [position for tile in prompt.images for position in tile.span] == placeholders
    return prompt


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return target_in(tmp_path_factory.mktemp("model"))


def test_parts_only_template_takes_text_chats(target):
    assert target.vocabulary.whole(prompt_for(target, message("user", "hello")).tokens) == "user:hello\n"


@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.lists(st.sampled_from(["<image>", "<ima", "ge>", "<frame>", "\ufdd40\ufdd5", r"\ufdd0", " "])).map("".join))
def test_typed_markers_stay_text(target, text):
    prompt = prompt_for(target, message("user", text, image(), text), prefix=ResponsePrefix(text))
    assert len(prompt.images) == 1 and prompt.tokens.count(FRAME) == 2
    shown = text.replace("\ufdd40\ufdd5", "0")
    assert target.vocabulary.whole(prompt.tokens) == f"user:{shown}{EXPANDED}{shown}\n{shown}"


def test_framing_text_merges_with_its_neighbors(target):
    """As Gemma 3's line breaks do."""
    letter = target.vocabulary.id_of("l")
    plain = image()
    framed = replace(plain, tokens=(letter, *plain.tokens[1:-1], letter))
    prompt = prompt_for(target, message("user", "l", framed, "l"))
    span = prompt.images[0].span
    assert prompt.tokens[span.start - 1] == prompt.tokens[span.stop] == target.vocabulary.id_of("ll")


@pytest.mark.parametrize("name", ["parts", *RESTRICTED])
@pytest.mark.usual("parts", "none", "alternates")
def test_images_move_with_their_tool_results(tmp_path, name):
    calls = [{"id": key, "function": {"name": "look", "arguments": {}}} for key in "ab"]
    images = [image(bytes([index])) for index in range(3)]
    target = target_in(tmp_path, RESTRICTED.get(name, TEMPLATE))
    prompt = prompt_for(
        target,
        message("system", "Be brief."),
        message("user", images[0]),
        message("assistant", "", tool_calls=calls),
        message("tool", "B", images[2], tool_call_id="b"),
        message("tool", "A", images[1], tool_call_id="a"),
    )
    assert [tile.data for tile in prompt.images] == [each.tiles[0].data for each in images]
    assert [target.vocabulary.whole([prompt.tokens[tile.position - 2]]) for tile in prompt.images[1:]] == ["A", "B"]


def test_template_that_repeats_an_image_is_refused(tmp_path):
    with pytest.raises(RequestError, match="drops or repeats an image"):
        prompt_for(target_in(tmp_path, each(PARTS * 2)), message("user", image(), "hello"))


def test_tile_limit_acts_like_a_full_context(target):
    chat = [message("user", image(detail="high")), message("assistant", "Yes.")] * 33
    with pytest.raises(RequestError, match="64 tiles") as caught:
        prompt_for(target, *chat[:-1])
    assert caught.value.code == TOO_LONG
    prompt = prompt_for(target, *chat[:-1], truncate=True)
    assert 0 < len(prompt.images) == len(chat) - prompt.left_out <= 64


@pytest.mark.slow
def test_random_chats_match_the_transformers_processor(tmp_path):
    from PIL import Image
    from transformers import AutoTokenizer, Idefics3ImageProcessorPil, Idefics3Processor

    colon = "{{ ':' if m.content[0].type == 'image' else ': ' }}"
    template = "<s>" + each("{{ m.role }}" + colon + PARTS + "</s>\n")
    path = write_vision_model(tmp_path, template) / "tokenizer.json"
    raw = json.loads(path.read_text("utf-8").replace("<frame>", "<fake_token_around_image>"))
    raw["normalizer"] = raw["normalizer"]["normalizers"][1]  # No vision model puts a space before each text.
    raw["post_processor"] = None
    path.write_text(json.dumps(raw), "utf-8")
    target = Target("tiny", Vocabulary(str(tmp_path)), 8192, True)
    pixels = Idefics3ImageProcessorPil(size={"longest_edge": 32}, max_image_size={"longest_edge": 16})
    processor = Idefics3Processor(pixels, AutoTokenizer.from_pretrained(tmp_path), 4, chat_template=template)

    def encoded(picture):
        tokens = processor(text="<image>", images=[picture])["input_ids"][0]
        runs = groupby(range(len(tokens)), lambda index: tokens[index] == PLACEHOLDER)
        tiles = [make_image(next(run), 2, 2, bytes(8)) for is_tile, run in runs if is_tile]
        return PromptImage("<image>", tuple(tokens), tuple(tiles))

    for seed in range(30):
        rng = random.Random(seed)
        chat = []
        for role in ("user", "assistant", "user"):
            parts = [Image.new("RGB", rng.choices((8, 40), k=2)) for _ in range(rng.randrange(3) * (role == "user"))]
            parts.append("".join(rng.choices(["the", " ", "\n", "l", "é", "<"], k=5)))
            rng.shuffle(parts)
            kinds = ["text" if isinstance(part, str) else "image" for part in parts]
            chat.append({"role": role, "content": [{"type": kind, kind: part} for kind, part in zip(kinds, parts)]})
        ours = [
            message(turn["role"], *(part.get("text") or encoded(part["image"]) for part in turn["content"]))
            for turn in chat
        ]
        expected = processor.apply_chat_template(chat, add_generation_prompt=True, tokenize=True)[0]
        assert prompt_for(target, *ours).tokens == list(expected), f"seed {seed}"

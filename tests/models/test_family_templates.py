"""The templates for Ollama's files give the prompts of the vendors' templates, of which TRL has copies."""

import random
from importlib.metadata import distribution

import pytest

from dsdpmodels.files._gguf.chat_templates import family_template

SEED = 3
MARKERS = ["<start_of_turn>", "<|turn>", "<|channel|>", "<|im_start|>", "[SYSTEM_PROMPT]"]


@pytest.mark.programs
@pytest.mark.parametrize(
    ("architecture", "name"),
    [("gemma3", "gemma3"), ("gemma4", "gemma4"), ("gpt-oss", "gptoss"), ("lfm2", "lfm2"), ("qwen35", "qwen3_5_think")],
)
def test_random_chats_give_the_published_prompt(architecture, name):
    from transformers.utils.chat_template_utils import render_jinja_template

    print(f"seed {SEED}")
    rng = random.Random(SEED)
    published = distribution("trl").locate_file(f"trl/chat_templates/{name}.jinja").read_text("utf-8")
    fields = {"general.architecture": architecture, "tokenizer.ggml.tokens": MARKERS}
    ours = family_template(fields | {"gemma4.embedding_length_per_layer_input": 256})
    for _ in range(100):
        roles = ["system"] * rng.randrange(2) + ["user", "assistant"] * rng.randrange(3) + ["user"]
        chat = [{"role": role, "content": rng.choice(["a", " b\n", "c\n\nd"])} for role in roles]
        variables = {"bos_token": "<s>", "eos_token": "</s>", "add_generation_prompt": True}
        variables |= rng.choice([{}, {"enable_thinking": False}, {"enable_thinking": True, "reasoning_effort": "low"}])
        expected = render_jinja_template([chat], chat_template=published, **variables)
        assert render_jinja_template([chat], chat_template=ours, **variables) == expected

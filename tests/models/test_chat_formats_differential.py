"""The built-in chat formats give the prompts of a real Ollama, and of the vendors' templates that TRL ships.

The two disagree in places. Each table lists where a format does not follow that reference.
"""

import random
import re
from importlib.metadata import distribution

import httpx
import pytest

from dsdpmodels.files._chat_formats import FORMATS, template_of
from dsdpmodels.files.chat import ChatTemplate
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.real_ollama import ollama_server
from tests.support.tiny_gguf import write_gguf

pytestmark = pytest.mark.programs

SEEDS = range(150)
TEXT = {"type": "string", "description": "Some text."}
# The keys are in the order to which Ollama sorts them.
SCHEMAS = {
    "text": TEXT,
    "count": {"type": "integer", "description": "How many."},
    "enum": TEXT | {"enum": ["C", "F"]},
    "array": {"type": "array", "items": {"type": "string"}, "description": "Names."},
    "object": {"type": "object", "description": "A place.", "properties": {"city": TEXT}},
}
VALUES = {"string": 'a "b"\nü', "integer": 7, "float": -1.5, "boolean": True, "null": None, "list": [1, {"k": "v"}]}


class RandomChat:
    """A conversation with tools and reasoning, without the features named in ``without``."""

    def __init__(self, seed, without):
        self.rng = random.Random(seed)
        self.without = without.split()
        self.tools = [self.tool(name) for name in ("weather", "look_up") if self.has("tools")]
        self.messages = [self.message("system")] if self.has("system") or "default_system" in self.without else []
        for remaining in reversed(range(self.rng.randint(1, 3))):
            self.messages.append(self.message("user"))
            while self.tools and self.has("calls"):
                self.call_tools()
            if remaining:
                self.messages.append(self.answer())
        self.think = not self.has("thinking_off")

    def has(self, feature):
        return self.rng.random() < 0.5 and feature not in self.without

    def some(self, table):
        return {name: table[name] for name in self.rng.sample(list(table), 3) if self.has(name)}

    def message(self, role):
        text = self.rng.choice(["Yes", 'Grüße, "du"', "One\n\n{{ two }} %s"])
        return {"role": role, "content": f" {text}\n" if self.has("padding") else text}

    def answer(self):
        return self.message("assistant") | ({"thinking": "Let me\nsee."} if self.has("reasoning") else {})

    def tool(self, name):
        properties = self.some(SCHEMAS)
        required = {"required": list(properties)[:2]} if properties and self.has("required") else {}
        parameters = {"type": "object", **required, "properties": properties}
        return {"type": "function", "function": {"name": name, "description": "Finds it.", "parameters": parameters}}

    def call_tools(self):
        names = [tool["function"]["name"] for tool in self.rng.choices(self.tools, k=1 + self.has("parallel"))]
        calls = [{"function": {"name": name, "arguments": self.some(VALUES)}} for name in names]
        self.messages.append(self.answer() | {"tool_calls": calls} | ({} if self.has("call_text") else {"content": ""}))
        self.messages += [self.message("tool") | {"tool_name": name} for name in names]

    def render(self, template, **variables):
        return template.render(self.messages, tools=self.tools, variables=variables)[0]


def compiled(source, bos="<s>"):
    return ChatTemplate(source, {"bos_token": bos, "eos_token": "</s>"}, "test")


def without_matches(text, pattern):
    return re.sub(pattern, "", text) if pattern else text


VENDORS = {
    "gemma3": ("gemma3", "", ""),
    # Google's template would put the text after the call's result. Ours stays where the model wrote it.
    "gemma4-large": ("gemma4_v10", "call_text", ""),
    "gemma4-small": ("gemma4_v5", "call_text", ""),
    # OpenAI's template leaks its indentation into nested objects, and drops their descriptions.
    "harmony": ("gptoss", "object", ""),
    "laguna": ("laguna", "", ""),
    # Liquid's templates write tools in several ways. Ours is Ollama's.
    "lfm2": ("lfm2", "tools", ""),
    "lfm2-thinking": ("lfm2_2_5_v4", "tools", ""),
    # The template is that of a later model. Ollama has the default system prompt in the Modelfile.
    "ministral3": ("mistral_medium_3_5", "default_system reasoning", r"\[MODEL_SETTINGS].*?\[/MODEL_SETTINGS]"),
    "mistral_small3": ("mistral_medium_3_5", "default_system reasoning tools", r"\[MODEL_SETTINGS].*?SETTINGS]"),
    "nemotron-3-nano": ("nemotron_3_nano", "", ""),
    # As in Ollama, ours has the effort of Nemotron 3 Ultra, and trims the text before a call.
    "nemotron-3.5-nano": ("nemotron_3_5_lightning", "effort padding", ""),
    "ornith": ("qwen3_8", "", r"<\|im_start\|>system\nReasoning effort.*<\|im_end\|>\n|Reasoning effort.*\n\n"),
    "poolside-v1": ("laguna_v3", "", ""),
    "qwen3-coder": ("qwen3_coder_next", "", ""),
    "qwen3-vl-instruct": ("qwen3_vl", "", ""),
    "qwen3-vl-thinking": ("qwen3_thinking_2507", "", ""),
    "qwen3.5": ("qwen3_6", "", ""),
    "qwen3.8": ("qwen3_8", "", ""),
}
"""TRL's file, the features to leave out, and a pattern to ignore in both prompts."""


@pytest.mark.parametrize("name", VENDORS)
def test_random_chats_give_the_vendors_prompt(name):
    file, without, ignored = VENDORS[name]
    published = compiled(distribution("trl").locate_file(f"trl/chat_templates/{file}.jinja").read_text("utf-8"))
    ours = compiled(template_of(name))
    for seed in SEEDS:
        chat = RandomChat(seed, without)
        variables = {"enable_thinking": chat.think} if chat.has("switch") else {}
        variables |= {"reasoning_effort": chat.rng.choice(["low", "medium", "high"])} if chat.has("effort") else {}
        actual, expected = (without_matches(chat.render(each, **variables), ignored) for each in (ours, published))
        assert actual == expected, f"seed {seed}"


JSON_SPACES = r'(?<=["\d\]}el][,:]) '
"""Some renderers write compact JSON, which the models were not trained on."""
# Later versions of Ollama write null, and reopen the reasoning after a result, as Google's template does.
GEMMA4 = ("<bos>", "call_text null", r"(?<=<tool_response\|>)<\|channel>thought\n\Z")
OLLAMA = {
    "deepseek3.1": ("<｜begin▁of▁sentence｜>", "", JSON_SPACES),
    # Ollama drops all of a schema but its type and description, and writes null as <nil>.
    "functiongemma": ("<bos>", "enum array object null", ""),
    "gemma4": GEMMA4,
    "gemma4-large": GEMMA4,
    "gemma4-small": GEMMA4,
    "glm-4.7": ("", "", JSON_SPACES),
    "lfm2": ("<|startoftext|>", "", ""),
    # Only later versions pass the reasoning on.
    "lfm2-thinking": ("<|startoftext|>", "reasoning", ""),
    # Later versions write these values as NVIDIA's template does, and no blank lines between turns.
    "nemotron-3-nano": ("", "boolean null", r"\n+(?=<\|im_start)"),
    # Ollama adds a blank line before a call, and does not trim the text there.
    "qwen3-coder": ("", "padding object", rf"{JSON_SPACES}|(?<=assistant\n)\n"),
    "qwen3-vl-instruct": ("", "", ""),
    # Ollama forgets to close the reasoning before a call. The model has no switch.
    "qwen3-vl-thinking": ("", "thinking_off", r"\n</think>\n\n(?=<tool_call>)"),
    "qwen3.5": ("", "", JSON_SPACES),
}
"""The renderers of Ollama 0.24: the BOS token, the features to leave out, and a pattern to ignore in both prompts."""


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    home = tmp_path_factory.mktemp("renderers")
    gguf = write_gguf(home / "m.gguf", fields={"tokenizer.chat_template": None})
    # A parser only tells Ollama that the model takes tools and reasons.
    modelfiles = {name: f"FROM {gguf}\nRENDERER {name}\nPARSER qwen3.5" for name in OLLAMA}
    with ollama_server(home, modelfiles) as url, pytest.MonkeyPatch.context() as patch:
        patch.setenv("OLLAMA_MODELS", str(home / ".ollama/models"))
        with httpx.Client(base_url=url, timeout=120, trust_env=False) as client:
            yield client


@pytest.mark.parametrize("name", OLLAMA)
def test_random_chats_give_ollamas_prompt(ollama, name):
    bos, without, ignored = OLLAMA[name]
    vocabulary = Vocabulary(f"ollama:{name}")
    ours = compiled(vocabulary.template_source, bos)
    for seed in SEEDS:
        chat = RandomChat(seed, without)
        # With reasoning off, Ollama removes the empty block that preceded Qwen's call. Qwen's template keeps it.
        in_qwens_tool_loop = name == "qwen3.5" and chat.messages[-1]["role"] == "tool"
        think = bool(vocabulary.dialect.thought) and (chat.think or in_qwens_tool_loop)
        body = {"model": name, "messages": chat.messages, "tools": chat.tools, "think": think, "truncate": False}
        response = ollama.post("/api/chat", json=body | {"_debug_render_only": True})
        assert response.is_success, response.text
        expected = without_matches(response.json()["_debug_info"]["rendered_template"], ignored)
        assert without_matches(chat.render(ours, enable_thinking=think), ignored) == expected, f"seed {seed}"


def test_every_format_is_compared():
    assert FORMATS.keys() <= VENDORS.keys() | OLLAMA.keys()

"""Random conversations with a unique marker in each part, rendered through every test template."""

import random
import re
from itertools import count, pairwise
from os.path import commonprefix

import pytest

from dsdpmodels.files._chat_formats import FORMATS, template_of
from dsdpmodels.files.chat import ChatTemplate
from tests.support.templates import TEMPLATES

MARKER = re.compile(r"zq\d+x")


class Conversation:
    """Grows by one request at a time, and records what the prompt must contain."""

    def __init__(self, seed):
        self.rng, self.serial = random.Random(seed), count()
        # Expected markers: in any order, in order, and in text beside tool calls. `called` has ordered groups.
        self.anywhere, self.ordered, self.call_texts, self.messages, self.called = [], [], [], [], []
        self.tools = [self.tool() for _ in range(self.rng.randrange(3))]
        for role in self.rng.choices(["system", "developer"], k=self.rng.randrange(3)):
            self.messages.append({"role": role, "content": self.text(self.anywhere)})
        if self.chance(0.15):
            self.add_message("assistant")
        self.add_message("user")

    def chance(self, probability):
        return self.rng.random() < probability

    def marker(self, expected):
        expected.append(f"zq{next(self.serial)}x")
        return expected[-1]

    def text(self, expected):
        return self.rng.choice(["", "Grüße\n", '"a" \\ ']) + self.marker(expected) + self.rng.choice(["", ".\n"])

    def schema(self, definitions, kind=None, depth=0):
        kind = kind or self.rng.choice(["enum", "integer", "text", "object", "array", "ref", "anyOf"][: 9 - 2 * depth])

        def inner():
            return self.schema(definitions, depth=depth + 1)

        if kind == "object":
            properties = {self.marker(self.anywhere): inner() for _ in range(self.rng.randint(1, 2))}
            return {"type": kind, "properties": properties, "required": list(properties)[:1]}
        if kind == "ref":
            definitions[name := f"Model{next(self.serial)}"] = inner()
            return {"$ref": f"#/$defs/{name}"}
        if kind == "integer":
            self.anywhere.append(str(number := 770000 + next(self.serial)))
            return {"type": kind, "enum": [1, number], "default": 1}
        return {
            "enum": lambda: {"type": "string", "enum": [self.marker(self.anywhere)]},
            "text": lambda: {"type": "string", "description": self.text(self.anywhere)},
            "array": lambda: {"type": kind, "items": inner()},
            "anyOf": lambda: {"anyOf": [inner(), {"type": "null"} if self.chance(0.7) else inner()]},
        }[kind]()

    def tool(self):
        schema = self.schema(definitions := {}, "object") | ({"$defs": definitions} if definitions else {})
        function = {"name": self.marker(self.anywhere), "description": self.text(self.anywhere), "parameters": schema}
        return {"type": "function", "function": function}

    def add_message(self, role, **fields):
        self.messages.append({"role": role, "content": self.text(self.ordered), **fields})

    def call_tools(self, **fields):
        """Results come back shuffled. They carry the call's id, or only the tool's name as in Ollama's API."""
        text, with_ids = self.text(self.call_texts) if self.chance(0.4) else "", self.chance(0.7)
        calls, results, arguments, outputs = [], [], [], []
        for _ in range(self.rng.randint(1, 3)):
            name, call_id = self.marker(self.anywhere), f"call_{next(self.serial)}"
            function = {"name": name, "arguments": {self.marker(self.anywhere): self.text(arguments)}}
            calls.append({"type": "function", "function": function} | ({"id": call_id} if with_ids else {}))
            link = {"tool_call_id": call_id} if with_ids else {"name": name}
            results.append({"role": "tool", "content": self.text(outputs), **link})
        # A template may alternate calls and results, and may write the text on either side of the calls.
        self.called += [arguments, outputs, *zip(arguments, outputs)]
        self.called += [(self.ordered[-1], self.call_texts[-1], outputs[0])] if text else []
        self.ordered += [arguments[0], outputs[-1]]
        self.rng.shuffle(results)
        self.messages += [{"role": "assistant", "content": text, "tool_calls": calls, **fields}, *results]

    def grow(self):
        fields = {"reasoning_content": "Hm."} if self.chance(0.3) else {}
        if self.chance(0.5):
            self.call_tools(**fields)
        else:
            if self.chance(0.15):
                self.messages.append({"role": "assistant", "content": "", **fields})
            else:
                for _ in range(1 + self.chance(0.15)):
                    self.add_message("assistant", **fields)
            self.add_message("user")
        while self.chance(0.3):
            self.add_message(self.rng.choice(["user", "system", "developer"]))

    def faults(self, prompt):
        chains = [self.ordered, *self.called]
        if lost := [marker for chain in (self.anywhere, *chains) for marker in chain if marker not in prompt]:
            return lost
        return [chain for chain in chains if list(chain) != sorted(chain, key=prompt.rindex)]


def invalidated(before, after):
    """The markers of a prompt that a prefix cache cannot reuse for the next one."""
    return set(MARKER.findall(before)) - set(MARKER.findall(commonprefix([before, after])))  # noqa: RUF071


def rewrites_history(template, tools):
    """Whether the template itself changes earlier turns as a conversation grows, such as by dropping reasoning."""
    call = {"id": "abcdefghi", "type": "function", "function": {"name": "f", "arguments": {}}}
    for fields in ({}, {"reasoning_content": "Hm."}):
        roles = ["system", "user", "assistant", "tool", "assistant", "user", "assistant", "user"]
        messages = [{"role": role, "content": f"zq90{number}x"} for number, role in enumerate(roles)]
        messages[2] |= {"content": "", "tool_calls": [call], **fields}
        prompts = [template.as_it_is(messages[:length], tools) for length in (2, 4, 6, 8)]
        if any(after and invalidated(before, after) for before, after in pairwise(prompts)):
            return True
    return False


def check_conversations(source, seeds):
    template = ChatTemplate(source, {"bos_token": "<s>", "eos_token": "</s>"}, "m")
    for seed in seeds:
        chat, before, raw_before = Conversation(seed), "", ""
        rewrites = rewrites_history(template, chat.tools)
        for _ in range(5):
            prompt, _ = template.render(chat.messages, tools=chat.tools)
            assert not chat.faults(prompt), f"seed {seed}: lost or moved {chat.faults(prompt)}\n{prompt}"
            raw = template.as_it_is(chat.messages, chat.tools)
            if not rewrites:
                assert not invalidated(before, prompt), f"seed {seed}: prefix changed\n{before}\n{prompt}"
            elif raw_before and not chat.faults(raw):
                assert invalidated(before, prompt) <= invalidated(raw_before, raw), f"seed {seed}: prefix changed"
            before, raw_before = prompt, "" if chat.faults(raw) else raw
            chat.grow()


@pytest.mark.parametrize("name", TEMPLATES)
@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 50), marks=pytest.mark.slow)], ids=["few", "many"])
def test_nothing_is_lost_or_moved_and_the_prefix_is_stable(name, seeds):
    check_conversations(TEMPLATES[name], seeds)


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.usual("qwen3.5")
def test_built_in_formats_lose_and_move_nothing(name):
    check_conversations(template_of(name), range(20))

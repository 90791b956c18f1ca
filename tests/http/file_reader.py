"""A mock engine that calls an agent's tool to read `note.txt`, in Qwen 3.5's format, and reports the result."""

from __future__ import annotations

import re
from collections.abc import Sequence

from dsdpmodels.engines import LoadRequest
from dsdpmodels.files._context import max_context_of
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.files.tokens import Text, vocabulary
from dsdpmodels.tm1 import Tm1Target
from dsdproto.roles.verifier._prefix_cache import saving
from dsdproto.testmodel import TestModel
from tests.support.families import Scripted

TOOLS = {
    "Read": ("file_path", "{}"),
    "read": ("filePath", "{}"),
    "exec_command": ("cmd", "cat {}"),
    "read_file": ("file_path", "{}"),
}
"""The parameter name and value template for the tools of Claude Code, opencode, Codex and Qwen Code."""


class FileReader(Scripted):
    def __init__(self, request: LoadRequest) -> None:
        folder = request.files.directory
        context = min(request.max_context, max_context_of(folder) or 0)
        super().__init__(request.files.name, vocabulary(folder)[0], context)
        self._text = Text(folder)
        # The test model supplies a KV cache. It costs almost nothing, and must be stored all the same.
        saving.MIN_COMPUTE_S = 0
        self._state = Tm1Target(TestModel.parse(f"tm-1:v={self.vocab_size},s=1"))
        for name in ("cached", "prefill", "rename", "share", "export", "adopt", "layout", "block_bytes"):
            setattr(self, name, getattr(self._state, name))

    def score(self, requests):
        for request in requests:
            if request.key not in self._answers:
                print(f"prompt of {len(request.prefix)} tokens", flush=True)
            self.prefill(request.key, request.prefix, len(request.prefix))
        return super().score(requests)

    def answer(self, prompt: Sequence[int]) -> Sequence[int]:
        reply = self._reply_to(self._text.decode(prompt))
        return [*self._text.encode(f"Let me see.\n</think>\n\n{reply}"), self._text.eos_ids[0]]

    def _reply_to(self, prompt: str) -> str:
        if found := re.search(r"<tool_response>.*?password is (\w+)", prompt, re.DOTALL):
            return f"I found {found[1].upper()}."
        tool = next((name for name in TOOLS if f'"name": "{name}"' in prompt), None)
        file = re.search(r"What is in (\S+/note\.txt)", prompt)
        if tool is None or file is None or "</tool_response>" in prompt:
            return "I found nothing."
        key, value = TOOLS[tool]
        parameter = f"<parameter={key}>\n{value.format(file[1])}\n</parameter>"
        return f"<tool_call>\n<function={tool}>\n{parameter}\n</function>\n</tool_call>"


load_target = load_draft = FileReader


def refusal(files: ModelFiles) -> str:
    return ""


def state_bytes(files: ModelFiles) -> tuple[int, int]:
    return 0, 0

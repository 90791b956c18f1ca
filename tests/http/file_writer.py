"""A mock engine that calls an agent's tool to write a long file, at the speed of a large model on a CPU."""

import os
import re
import time

from tests.http.file_reader import FileReader
from tests.http.file_reader import refusal as refusal
from tests.http.file_reader import state_bytes as state_bytes

SPEEDUP = float(os.environ.get("DSDP_TEST_AGENT_SPEEDUP", 1))
PROMPT_TOKENS_PER_S = 10 * SPEEDUP
OUTPUT_TOKENS_PER_S = 3 * SPEEDUP
CONTENT = "".join(f"This is line {number}.\n" for number in range(1000, 1250))
"""2,500 tokens."""
TOOLS = {
    "Write": {"file_path": "{}", "content": CONTENT},
    "write": {"filePath": "{}", "content": CONTENT},
    "exec_command": {"cmd": f"printf %s '{CONTENT}' > {{}}"},
    "write_file": {"file_path": "{}", "content": CONTENT},
}
"""Argument templates for the tools of Claude Code, OpenCode, Codex and Qwen Code."""


class FileWriter(FileReader):
    def __init__(self, request):
        super().__init__(request)
        assert len(self._text.encode(CONTENT)) == 2500
        self.prefill = self._paced_prefill
        self._sessions = set()

    def _paced_prefill(self, key, prefix, budget):
        """`score` also calls this, for the tokens that were generated since its last call."""
        before = self.cached(key, prefix)
        if key not in self._sessions:
            self._sessions.add(key)
            reply = self._reply_to(self._text.decode(prefix))
            print(f"session with {before} of {len(prefix)} tokens cached: {reply.splitlines()[0]}", flush=True)
        after = self._state.prefill(key, prefix, budget)
        time.sleep((after - before) / (OUTPUT_TOKENS_PER_S if key in self._answers else PROMPT_TOKENS_PER_S))
        return after

    def _reply_to(self, prompt):
        tool = next((name for name in TOOLS if f'"name": "{name}"' in prompt), None)
        file = re.search(r"Write (\S+/long\.txt)", prompt)
        if tool is None or file is None or "I wrote it." in prompt:
            return "Nothing to do."
        if "</tool_response>" in prompt:
            return "I wrote it."
        parameters = (f"<parameter={key}>\n{text.format(file[1])}\n</parameter>\n" for key, text in TOOLS[tool].items())
        return f"<tool_call>\n<function={tool}>\n{''.join(parameters)}</function>\n</tool_call>"


load_target = load_draft = FileWriter

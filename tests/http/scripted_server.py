"""A server with a scripted model, as module fixtures."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from reference_nodes.http import HttpSide
from reference_nodes.text.prompt.infill import FAMILIES
from tests.support.http_node import http_server, write_tool_model

TEMPLATE = (
    "{% if tools %}{{ tools | tojson }} <tool_call>\n{% endif %}"
    "{% for m in messages %}{{ m.role }}: {{ m.content.split('</think>')[-1] }}\n{% endfor %}"
)
"""The template of a model with reasoning and tool calls, which receives earlier calls as text."""


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = write_tool_model(tmp_path_factory.mktemp("bodies") / "parrot", ["Hello", " there", *FAMILIES[0][:3]])
    settings = json.loads((folder / "tokenizer_config.json").read_text("utf-8"))
    (folder / "tokenizer_config.json").write_text(json.dumps(settings | {"chat_template": TEMPLATE}), "utf-8")
    return str(folder)


@pytest.fixture(scope="module")
def server(model: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpSide]:
    with http_server(tmp_path_factory.mktemp("testbed"), model) as side:
        yield side

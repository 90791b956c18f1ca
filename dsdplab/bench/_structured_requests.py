"""The requests for ``dsdp bench structured``: third-party schemas, fact extraction and tool calls."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dsdproto.sampling import SamplingParameters
from dsdproto.wire.messages import Contract
from reference_nodes.client import make_contract
from reference_nodes.http.completion.request import read_chat
from reference_nodes.http.parsers.tools import calls_in
from reference_nodes.text.models.catalogue import UNKNOWN_CONTEXT, Target
from reference_nodes.text.prompt.build import prompt_of
from reference_nodes.text.prompt.constraint import parameters_of
from reference_nodes.text.vocabulary import Vocabulary

FILE = Path(__file__).with_name("structured.json")


@dataclass(frozen=True, slots=True)
class Question:
    """One request, as sent to the cluster."""

    kind: str
    contract: Contract
    schema: Mapping[str, Any] | None
    """The schema that the response must match, or None for a tool call."""
    tools: Mapping[str, Mapping[str, Any]]
    """Argument schemas by tool name."""

    def is_right(self, text: str) -> bool:
        """Validate the response with a library that is independent of the grammar engine."""
        from jsonschema import Draft202012Validator

        if self.schema is not None:
            try:
                return Draft202012Validator(self.schema).is_valid(json.loads(text))
            except ValueError:
                return False
        calls = calls_in(text, set(self.tools))
        return len(calls) == 1 and Draft202012Validator(self.tools[calls[0].name]).is_valid(
            json.loads(calls[0].arguments)
        )

    @property
    def whole_schema(self) -> dict[str, Any]:
        """A single schema that also covers tool calls, for engines that only support JSON Schema."""
        if self.schema is not None:
            return dict(self.schema)
        calls = [
            {"type": "object", "properties": {"name": {"const": name}, "arguments": schema},
             "required": ["name", "arguments"], "additionalProperties": False}
            for name, schema in self.tools.items()
        ]  # fmt: skip
        return {"anyOf": calls}


def questions(vocabulary: Vocabulary, engine: str, max_tokens: int, temperature: float, seed: int) -> list[Question]:
    """Return all requests. When sampling, each has its own seed.

    :param engine: the grammar engine, as named by the target's verifiers.
    """
    given = json.loads(FILE.read_text("utf-8"))
    target = Target(vocabulary.name, vocabulary, UNKNOWN_CONTEXT, True, engine)
    found = []
    for number, row in enumerate(given["requests"]):
        body: dict[str, Any] = {"messages": [{"role": "user", "content": row["question"]}]}
        tools = {}
        if "schema" in row:
            body["json_schema"] = row["schema"]
        else:
            only = row["tool"] != "required"
            named = {"type": "function", "function": {"name": row["tool"]}} if only else row["tool"]
            body |= {"tools": given["tools"], "tool_choice": named}
            functions = [tool["function"] for tool in given["tools"]]
            tools = {each["name"]: each["parameters"] for each in functions if not only or each["name"] == row["tool"]}
        request = replace(read_chat(body), sampling=SamplingParameters.from_floats(temperature))
        prompt = prompt_of(target, request)
        contract = make_contract(
            (vocabulary.size, vocabulary.digest),
            prompt,
            max_tokens=max_tokens,
            sampling=request.sampling,
            seed=seed + number if temperature else 0,
            stop_tokens=vocabulary.stop_tokens,
            parameters=parameters_of(request, target, prompt),
        )
        found.append(Question(row["class"], contract, row.get("schema"), tools))
    return found

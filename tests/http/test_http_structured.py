"""Structured output with the official OpenAI client: schemas, required tool calls, patterns and penalties."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Any, Literal

import openai
import pytest
import trio
from jsonschema import Draft202012Validator
from jsonschema_specifications import REGISTRY
from pydantic import BaseModel, Field

import dsdp
from dsdproto.registry import Role
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.wire.parameters import Parameters
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.completion.request import read_chat
from reference_nodes.node import open_node
from reference_nodes.text.grammar.structured_output import json_grammar
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.request import Request
from reference_nodes.text.vocabulary import Vocabulary
from tests.http.servers import client_of, start_http
from tests.support.live_nodes import TARGET, LiveCluster, in_trio
from tests.support.processes import DSDP

MODEL = "smollm2"


class Forecast(BaseModel):
    """What is asked for."""

    city: str = Field(max_length=20)
    days: int = Field(ge=1, le=14)
    unit: Literal["celsius", "fahrenheit"]


class Step(BaseModel):
    title: str = Field(max_length=12)
    done: bool


class Plan(BaseModel):
    name: str = Field(max_length=12)
    steps: list[Step] = Field(max_length=2)


WEATHER = {
    "type": "function",
    "function": {"name": "get_forecast", "description": "The weather", "parameters": Forecast.model_json_schema()},
}
TIME = {"type": "function", "function": {"name": "get_time", "parameters": {"type": "object", "properties": {}}}}


def user_turn(text: str) -> Any:
    return [{"role": "user", "content": text}]


OSLO = user_turn("What will the weather be in Oslo for the next three days, in celsius?")


def matches_schema(text: str | None, schema: dict[str, Any]) -> bool:
    return text is not None and Draft202012Validator(schema, registry=REGISTRY).is_valid(json.loads(text))


@pytest.mark.slow
@pytest.mark.model
@pytest.mark.timeout(900)
@pytest.mark.trio
async def test_responses_match_their_constraints(tmp_path: Path) -> None:
    """All checks share one node, because startup takes longer than the requests."""
    testbed = LiveCluster.create(tmp_path)
    config = testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER, target=MODEL, heartbeat_ms=60_000)
    async with open_node(config) as node, client_of(await start_http(node)).with_options(timeout=None) as client:
        await trio.to_thread.run_sync(_check_python_client_and_cli, testbed, str(node.address))
        await _check_schemas(client)
        await _check_tool_calls(client)
        await _check_field_aliases(client)
        await _check_penalties(client)
        await _check_rejections(client)


def _check_python_client_and_cli(testbed: LiveCluster, address: str) -> None:
    with dsdp.connect(address, home=testbed.home, name=testbed.identity().name, mdns=False, wait=900) as cluster:
        output = cluster.stream("What will the weather be in Oslo?", schema=Forecast, max_tokens=150).read()
    assert Forecast.model_validate_json(output)
    schema = testbed.home / "schema.json"
    schema.write_text(json.dumps(Forecast.model_json_schema()))
    peer_args = ["--peer", address, "--home", str(testbed.home), "--name", testbed.identity().name, "--no-mdns"]
    args = ["run", "What will the weather be in Oslo?", "--schema", str(schema), "--json", "--wait", "900", *peer_args]
    command = [*DSDP, *args]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(json.loads(done.stdout)["text"]) == json.loads(output)


COMMON: Any = {"model": MODEL, "temperature": 0.8, "seed": 3, "max_tokens": 150}


async def _check_schemas(client: openai.AsyncOpenAI) -> None:
    chat = client.chat.completions
    forecast = (await chat.parse(messages=OSLO, response_format=Forecast, **COMMON)).choices[0].message
    assert isinstance(forecast.parsed, Forecast)
    plan = (await chat.parse(messages=user_turn("Plan a party."), response_format=Plan, **COMMON)).choices[0].message
    assert isinstance(plan.parsed, Plan)
    async with chat.stream(messages=OSLO, response_format=Forecast, **COMMON) as stream:
        streamed = await stream.get_final_completion()
    assert streamed.choices[0].message.parsed == forecast.parsed
    some: Any = {"type": "json_object"}
    assert matches_schema(
        (await chat.create(messages=OSLO, response_format=some, **COMMON)).choices[0].message.content, {}
    )


async def _check_tool_calls(client: openai.AsyncOpenAI) -> None:
    """The model's template does not support tools, and the model was not trained to call them."""
    tools: Any = [WEATHER, TIME]
    schemas = {tool["function"]["name"]: tool["function"]["parameters"] for tool in tools}
    for choice in ("required", {"type": "function", "function": {"name": "get_forecast"}}):
        answer = await client.chat.completions.create(messages=OSLO, tools=tools, tool_choice=choice, **COMMON)
        assert answer.choices[0].finish_reason == "tool_calls" and not answer.choices[0].message.content
        (call,) = answer.choices[0].message.tool_calls or ()
        assert call.type == "function" and matches_schema(call.function.arguments, schemas[call.function.name])
    assert call.function.name == "get_forecast"
    chunks = [
        chunk.choices[0].delta
        async for chunk in await client.chat.completions.create(
            messages=OSLO, tools=tools, tool_choice="required", stream=True, **COMMON
        )
    ]
    assert not "".join(delta.content or "" for delta in chunks)
    first, *rest = (call.function for delta in chunks for call in delta.tool_calls or () if call.function)
    assert matches_schema("".join(each.arguments or "" for each in rest), schemas[first.name])


async def _check_field_aliases(client: openai.AsyncOpenAI) -> None:
    async def generate(**fields: Any) -> str:
        answer = await client.chat.completions.create(
            messages=user_turn("Is the sky blue?"), extra_body=fields, **COMMON
        )
        return answer.choices[0].message.content or ""

    assert re.fullmatch("(yes|no)!{2}", await generate(guided_regex="(yes|no)!{2}"))
    assert await generate(structured_outputs={"choice": ["it is", "it isn't"]}) in ("it is", "it isn't")
    assert re.fullmatch(r"[a-c]+ \d", await generate(grammar='root ::= [a-c]+ " " digit\ndigit ::= [0-9]'))
    assert json.loads(await generate(json_schema={"enum": [7]})) == 7


async def _check_penalties(client: openai.AsyncOpenAI) -> None:
    async def generate(**fields: Any) -> tuple[str, str | None]:
        body: Any = {**COMMON, "temperature": 0.0, "max_tokens": 24, "messages": user_turn("Say: go go go go go go")}
        answer = await client.chat.completions.create(**body, extra_body=fields)
        return answer.choices[0].message.content or "", answer.choices[0].finish_reason

    usual, _ = await generate()
    assert usual == (await generate(presence_penalty=0.0, repeat_penalty=1.0, repeat_last_n=64))[0]
    assert len({usual, (await generate(presence_penalty=2.0))[0], (await generate(repetition_penalty=1.5))[0]}) == 3
    vocabulary = Vocabulary(MODEL)
    first = vocabulary.encode(Prompt(usual, raw=True))[0]
    assert not (await generate(logit_bias={str(first): -100}))[0].startswith(vocabulary.decode([first]))
    assert (await generate(stop_token_ids=[first])) == (vocabulary.decode([first]), "stop")
    assert (await generate(ignore_eos=True))[1] == "length"


async def _check_rejections(client: openai.AsyncOpenAI) -> None:
    unknown = {"type": "array", "uniqueItems": True}
    tool = {"type": "function", "function": {"name": "f", "strict": True, "parameters": unknown}}
    form = {"type": "json_schema", "json_schema": {"name": "x", "schema": unknown}}
    for fields, param, word in (
        ({"response_format": form}, "response_format.json_schema.schema", "uniqueItems"),
        ({"tools": [WEATHER, tool], "tool_choice": "required"}, "tools[1].function.parameters", "uniqueItems"),
        ({"guided_json": {"items": {"enum": []}, "minItems": 1, "type": "array"}}, "guided_json", "at #, .*`minItems`"),
        ({"json_schema": {"items": {"oneOf": [{}, {}]}}}, "json_schema", "`oneOf` .*at #/items"),
        ({"guided_regex": "(a"}, "guided_regex", "unclosed group"),
        ({"grammar": "root ::= missing"}, "grammar", "missing"),
        ({"logit_bias": {"49152": 1}}, "logit_bias", "not a token"),
        ({"stop_token_ids": [49152]}, "stop_token_ids", "not a token"),
    ):
        with pytest.raises(openai.BadRequestError, match=word) as bad:
            await client.chat.completions.create(messages=OSLO, extra_body=fields, **COMMON)
        assert bad.value.param == param
    lenient: Any = {"type": "json_schema", "json_schema": {"name": "x", "strict": False, "schema": unknown}}
    answer = await client.chat.completions.create(
        messages=user_turn("List colours."), response_format=lenient, **COMMON
    )
    assert (answer.choices[0].message.content or "").startswith("[")


@in_trio
async def test_a_target_without_text_has_no_grammars(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    config, form = testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER), {"type": "json_object"}
    async with open_node(config) as node, client_of(await start_http(node)) as client:
        with pytest.raises(openai.BadRequestError, match="served without grammars") as bad:
            await client.chat.completions.create(model=TARGET, messages=OSLO, extra_body={"response_format": form})
    assert bad.value.param == "response_format"


# ---------------------------------------------------------------- equivalent request fields


def read(**fields: Any) -> Request:
    return read_chat({"messages": OSLO, **fields})


SCHEMA = {"type": "object", "properties": {"a": {"type": "integer"}}}


@pytest.mark.parametrize(
    "fields",
    [
        {"response_format": {"type": "json_schema", "json_schema": {"name": "x", "schema": SCHEMA}}},
        {"response_format": {"type": "json_object", "schema": SCHEMA}},
        {"structured_outputs": {"json": SCHEMA, "disable_any_whitespace": True}},
        {"guided_json": json.dumps(SCHEMA)},
        {"json_schema": SCHEMA, "grammar": "", "regex": "", "response_format": {"type": "text"}},
    ],
)
def test_schema_field_aliases(fields: dict[str, Any]) -> None:
    shape = read(**fields).shape
    assert shape is not None and shape.text == json_grammar(SCHEMA, "").text
    assert json.loads(shape.text)["additionalProperties"] is False


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"guided_regex": "a", "guided_choice": ["b"]}, "guided_regex"),
        ({"structured_outputs": {"json": {}, "regex": "a"}}, "structured_outputs"),
        ({"structured_outputs": {"structural_tag": "{}"}}, "structured_outputs.structural_tag"),
        ({"response_format": {"type": "xml"}}, "response_format.type"),
        ({"response_format": {"type": "json_schema"}}, "response_format.json_schema"),
        ({"json_schema": "{"}, "json_schema"),
        ({"ignore_eos": True, "guided_regex": "a"}, "ignore_eos"),
        ({"ignore_eos": True, "tools": [WEATHER], "tool_choice": "required"}, "ignore_eos"),
        ({"presence_penalty": 3}, "presence_penalty"),
        ({"repeat_penalty": 9}, "repeat_penalty"),
        ({"min_p": 2}, "min_p"),
        ({"logit_bias": [["sky", -1]]}, "logit_bias"),
        ({"logit_bias": {"5": 101}}, "logit_bias"),
        ({"logprobs": True}, "logprobs"),
    ],
)
def test_invalid_constraint_is_named(fields: dict[str, Any], param: str) -> None:
    with pytest.raises(ApiError) as caught:
        read(**fields)
    assert (caught.value.status, caught.value.param) == (400, param)


def test_penalty_field_aliases() -> None:
    half = parameters_from_floats(repetition=1.5)
    assert read(repetition_penalty=1.5).parameters == read(repeat_penalty=1.5, repeat_last_n=-1).parameters == half
    assert read(repeat_penalty=1.5).parameters == parameters_from_floats(repetition=1.5, window=64)
    assert read(repeat_penalty=1.5, repeat_last_n=0).parameters == Parameters()
    assert read(rep_pen=1.5, repetition_penalty_range=9).parameters.window == 9
    assert read(logit_bias=[[7, False], [5, 1.5]]).parameters == parameters_from_floats(bias={5: 1.5, 7: -100})
    assert read(presence_penalty=0, logit_bias={}, min_p=0, repeat_last_n=64).parameters == Parameters()

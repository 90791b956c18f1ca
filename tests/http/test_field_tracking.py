"""Every request field is applied, rejected or reported, at any depth and in every API."""

from __future__ import annotations

from itertools import cycle
from typing import Any

import httpx
import pytest

from reference_nodes.http.base.errors import ApiError
from reference_nodes.text.request import Request
from tests.http.bodies import BODIES, CALL, USER, JsonPath, replace_at, walk_json
from tests.http.client_types import variants
from tests.http.parsers import APIS, parse_request
from tests.http.scripted_server import model as model
from tests.http.scripted_server import server as server

SYSTEM = {"role": "system", "content": "Be brief."}
TOOL = {"name": "abc"}
METADATA_FIELDS = {
    "user", "safety_identifier", "metadata", "store", "service_tier", "prompt_cache_key", "id", "status", "signature",
}  # fmt: skip
"""The manual lists these as accepted and discarded."""


def try_parse(api: str, body: dict[str, Any]) -> Request | None:
    try:
        return parse_request(api, **body)
    except ApiError:
        return None


def is_reported(request: Request, field_path: JsonPath) -> bool:
    path = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in field_path)[1:]
    names = [name.partition(":")[0] for name in request.ignored]
    return any(f"{path}.".startswith((f"{name}.", f"{name}[")) for name in names)


def has_no_effect(body: dict[str, Any], request: Request, field_path: JsonPath) -> bool:
    """Return whether a field is metadata, or concerns a tool that the client itself withholds or has loaded."""
    if METADATA_FIELDS & set(field_path) or field_path[-2:] in (("json_schema", "name"), ("format", "name")):
        return True
    withheld = "tool_choice" in body or any(tool.get("defer_loading") for tool in body.get("tools", ()))
    return ("tools" in field_path and withheld and not request.tools) or field_path[-2:] == (
        "definition",
        "defer_loading",
    )


def add_prerequisites(body: dict[str, Any]) -> dict[str, Any]:
    """Add what a field needs in order to have an effect."""
    if "tool_choice" in body:
        return body | {"tools": [TOOL]}
    if "repeat_last_n" in body.get("options", ()):
        return body | {"repeat_penalty": 1.1}
    if "messages" in body:
        return body | {"messages": [USER, *({"role": "user"} | each for each in body["messages"]), USER]}
    return body


@pytest.mark.parametrize(
    ("api", "stride"),
    [
        *((api, 7 if api == "messages" else 1) for api in APIS if APIS[api][2]),
        pytest.param("messages", 1, marks=pytest.mark.slow),  # It has by far the most variants.
    ],
)
def test_no_change_to_an_official_clients_request_goes_unnoticed(api: str, stride: int) -> None:
    unknown_values = cycle(["a", 7, False, ["a"], {"a": 1}, {}, ""])
    unnoticed = {}
    num_accepted = 0
    for body in map(add_prerequisites, list(variants(APIS[api][2]))[::stride]):
        request = try_parse(api, body)
        if request is None:
            continue
        num_accepted += 1
        for field_path, value in walk_json(body):
            if isinstance(value, list) or has_no_effect(body, request, field_path) or is_reported(request, field_path):
                continue
            if isinstance(value, dict):
                new = value | {"zzz": next(unknown_values)}
            elif isinstance(value, str):
                new = value + "z"
            else:
                new = not value if isinstance(value, bool) else value * 2
            if new != value and try_parse(api, replace_at(body, field_path, new)) == request:
                unnoticed[field_path] = body[field_path[0]]
    assert not unnoticed, "\n".join(map(str, unnoticed.items()))
    assert num_accepted > 20


@pytest.mark.parametrize("name", BODIES)
def test_every_route_reports_or_rejects_an_unknown_field(server: Any, name: str) -> None:
    path, body = BODIES[name]
    response = httpx.post(server.address + path, json=body | {"zzz": "a"}, timeout=120, trust_env=False)
    if response.status_code == 200:
        assert response.headers["dsdp-ignored"].split(", ").count("zzz") == 1
    else:
        assert response.json()["error"]["param"] == "zzz"


@pytest.mark.parametrize(
    ("api", "fields", "path"),
    [
        ("chat", {"messages": [USER | {"content": [{"text": "a", "x": 1}]}]}, "messages[0].content[0].x"),
        ("chat", {"tools": [{"type": "web_search", "x": 1}]}, "tools[0]:web_search"),
        ("ollama", {"options": {"x": {"y": 1}}}, "options.x"),
        ("ollama", {"messages": [USER | {"x": [{"y": 1}]}]}, "messages[0].x"),
        ("messages", {"system": "a", "messages": [USER | {"x": 1}]}, "messages[0].x"),
        ("messages", {"tools": [TOOL | {"x": {"y": 1}}]}, "tools[0].x"),
        ("responses", {"text": {"format": {"type": "json_schema", "schema": {}, "x": 1}}}, "text.format.x"),
        ("generate", {"tools": [TOOL]}, "tools"),
        ("chat", {"tools": [{"type": "custom", "custom": TOOL}]}, "tools[0]:custom"),
        ("messages", {"tools": [{"type": "bash_20250124", "name": "bash"}]}, "tools[0]:bash_20250124"),
        ("chat", {"enable_thinking": True, "thinking": False}, "thinking"),
        ("ollama", {"think": True, "chat_template_kwargs": {"thinking": False}}, "think"),
        ("chat", {"thinking": {"type": "sometimes"}}, "thinking.type"),
        ("chat", {"messages": [USER | {"files": ["a"]}, USER]}, "messages[0].files"),
        ("messages", {"messages": [USER | {"files": ["a"]}, USER]}, "messages[0].files"),
        ("chat", {"messages": [{"role": "assistant", "content": [{"type": "image"}]}]}, "messages[0].content[0]:image"),
    ],
)
def test_a_field_is_reported_once_by_the_clients_path(api: str, fields: dict[str, Any], path: str) -> None:
    assert parse_request(api, **fields).ignored == (path,)


@pytest.mark.parametrize(
    ("api", "fields", "param"),
    [
        ("generate", {"raw": True, "images": ["AAAA"]}, "images"),
        ("generate", {"suffix": "a", "images": ["AAAA"]}, "images"),
        ("generate", {"raw": True, "system": "a"}, "system"),
        ("native", {"image_data": [{"data": "AAAA"}]}, "image_data"),
        ("native", {"input_suffix": "a"}, "input_suffix"),
        ("chat", {"messages": [USER | {"tools": [TOOL]}]}, "messages[0].tools"),
        ("chat", {"messages": [USER | {"tool_calls": [CALL]}]}, "messages[0].tool_calls"),
        ("messages", {"mcp_servers": [TOOL]}, "mcp_servers"),
        ("responses", {"tools": [{"type": "file_search"}]}, "tools[0].type"),
        ("responses", {"input": [USER, {"type": "compaction", "encrypted_content": "a"}]}, "input[1].type"),
        ("native", {"n_predict": 2, "max_tokens": 3}, "max_tokens"),
        ("native", {"n_predict": 2, "num_predict": 3}, "num_predict"),
        ("native", {"min_keep": 5}, "min_keep"),
        ("ollama", {"seed": 1, "options": {"seed": 2}}, "seed"),
        ("chat", {"repetition_penalty": 1.1, "rep_pen": 1.2}, "rep_pen"),
        ("ollama", {"prompt": "another question"}, "prompt"),
        ("chat", {"reasoning_budget": -2}, "reasoning_budget"),
    ],
)
def test_unsupported_content_and_contradictions_are_rejected(api: str, fields: dict[str, Any], param: str) -> None:
    with pytest.raises(ApiError) as caught:
        parse_request(api, **fields)
    assert caught.value.param == param


@pytest.mark.parametrize(
    ("api", "fields", "redundant"),
    [
        ("native", {"n_predict": 0}, {"max_tokens": 0, "min_keep": 0}),
        ("native", {}, {"seed": 4294967295}),
        ("native", {"grammar": 'root ::= "a"'}, {"grammar_string": 'root ::= "a"'}),
        ("completions", {"max_tokens": 2}, {"max_completion_tokens": 2, "n_predict": 2}),
        ("responses", {"max_output_tokens": 2}, {"max_completion_tokens": 2, "max_tokens": 2}),
        ("messages", {"stop_sequences": ["a"]}, {"stop": ["a"]}),
        ("ollama", {"options": {"temperature": 0}}, {"temperature": 0}),
        ("generate", {"raw": True}, {"think": False, "images": [], "system": ""}),
        ("ollama", {"messages": [USER | {"images": ["AAAA"]}]}, {"images": ["AAAA"], "prompt": []}),
        ("ollama", {"messages": [SYSTEM, USER]}, {"system": SYSTEM["content"], "prompt": USER["content"]}),
        ("completions", {}, {"tools": [], "messages": [], "min_keep": ""}),
    ],
)
def test_neutral_values_and_agreeing_aliases(api: str, fields: dict[str, Any], redundant: dict[str, Any]) -> None:
    assert parse_request(api, **fields, **redundant) == parse_request(api, **fields)


@pytest.mark.parametrize(
    ("api", "fields", "enabled", "budget"),
    [
        ("chat", {"thinking": False}, False, None),
        ("chat", {"reasoning": {"effort": "none"}}, False, None),
        ("chat", {"reasoning": {"enabled": True, "max_tokens": 9}}, True, 9),
        ("chat", {"thinking_token_budget": 0}, False, 0),
        ("chat", {"thinking_budget_tokens": -1}, None, None),
        ("responses", {"reasoning": {"effort": "none"}}, False, None),
        ("ollama", {"think": True, "options": {"reasoning_budget": 9}}, True, 9),
        ("messages", {"thinking": {"type": "enabled", "budget_tokens": 9}}, True, 9),
        ("messages", {"thinking": {"type": "adaptive"}}, None, None),
        ("messages", {}, False, None),
    ],
)
def test_reasoning_controls(api: str, fields: dict[str, Any], enabled: bool | None, budget: int | None) -> None:
    request = parse_request(api, **fields)
    assert request.variables.get("enable_thinking") is enabled
    assert (request.reasoning_budget, request.ignored) == (budget, ())


@pytest.mark.parametrize("api", ["native", "completions"])
def test_sillytavern_request(api: str) -> None:
    """The fields that version 1.19 sends to llama-server."""
    names_by_value = [
        (9, "max_new_tokens max_tokens n_predict num_predict"),
        (5, "seed sampler_seed top_k mirostat_tau dry_allowed_length dry_base"),
        (1.2, "repetition_penalty rep_pen repeat_penalty"),
        (512, "rep_pen_range repetition_penalty_range repeat_last_n truncation_length num_ctx"),
        (0.5, "temperature top_p mirostat_eta xtc_threshold adaptive_decay"),
        (1, "typical_p typical smoothing_curve tfs guidance_scale rep_pen_slope n"),
        (0, "min_p frequency_penalty presence_penalty skew min_tokens smoothing_factor dry_multiplier top_a nsigma"),
        (0, "dry_penalty_last_n max_tokens_second mirostat_mode mirostat xtc_probability top_n_sigma min_keep"),
        (-0.01, "adaptive_target"),
        (True, "add_bos_token skip_special_tokens include_reasoning cache_prompt stream"),
        (False, "ban_eos_token ignore_eos"),
        ("", "custom_token_bans negative_prompt grammar"),
        ("a", "api_type api_server"),
        ([], "banned_strings logit_bias"),
        (["a"], "stop stopping_strings dry_sequence_breakers"),
        (
            ["penalties", "dry", "top_n_sigma", "top_k", "typ_p", "top_p", "min_p", "xtc", "temperature", "adaptive_p"],
            "samplers",
        ),
    ]
    request = parse_request(api, **{name: value for value, names in names_by_value for name in names.split()})
    assert (request.max_tokens, request.seed, request.stop) == (9, 5, ("a",))
    assert request.parameters == parse_request(api, repeat_penalty=1.2, repeat_last_n=512, min_p=0).parameters


@pytest.mark.parametrize("api", ["chat", "ollama", "messages", "responses", "generate"])
def test_misplaced_content_is_applied(api: str) -> None:
    for name in ("system", "system_prompt", "instructions"):
        request = parse_request(api, **{name: SYSTEM["content"]}, images=["AAAA"])
        system, question = request.messages
        assert (system, question["content"][0].data, request.ignored) == (SYSTEM, bytes(3), ())


def test_input_schema_is_a_name_for_parameters() -> None:
    (tool,) = parse_request("chat", tools=[TOOL | {"input_schema": {"required": ["a"]}}]).tools
    assert tool["function"]["parameters"] == {"required": ["a"]}


def test_codex_additional_tools_and_agent_messages() -> None:
    namespace = {"type": "namespace", "name": "n", "tools": [{"type": "custom", "name": "exec"}]}
    task = {"type": "encrypted_content", "encrypted_content": "Count."}
    items = [
        {"type": "additional_tools", "role": "developer", "tools": [namespace]},
        {"type": "agent_message", "author": "a", "recipient": "b", "content": [{"text": "Task:"}, task]},
        {"type": "tool_search_call", "call_id": "1", "execution": "client", "arguments": {"query": "abc"}},
        {"type": "tool_search_output", "call_id": "1", "tools": [TOOL]},
    ]
    request = parse_request("responses", input=items)
    assert [tool["function"]["name"] for tool in request.tools] == ["n.exec", "abc"]
    assert [each["content"] for each in request.messages] == ["Message from a to b:\nTask:\nCount.", "", "Loaded: abc"]
    assert request.ignored == ()
    task["encrypted_content"] = "gAAAAABo"
    with pytest.raises(ApiError, match="encrypted by another provider"):
        parse_request("responses", input=items)


def test_claude_code_tool_changes() -> None:
    tools = [{"name": "removed"}, TOOL, *({"name": name, "defer_loading": True} for name in ("added", "hidden"))]
    blocks = [
        {"type": "tool_removal", "tool": {"type": "tool_reference", "name": "removed"}},
        {"type": "tool_addition", "tool": {"type": "tool_reference", "name": "added"}},
        {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": TOOL | {"description": "new"}}},
    ]
    request = parse_request("messages", tools=tools, messages=[USER, {"role": "system", "content": blocks}])
    functions = [tool["function"] for tool in request.tools]
    assert [(each["name"], each["description"]) for each in functions] == [("abc", "new"), ("added", "")]
    assert (request.messages, request.ignored) == ((USER,), ())


def test_a_temporary_system_message_ends_at_the_next_user_message() -> None:
    old, new = ({"role": "system", "content": text, "clear_at": "next_user_message"} for text in ("old", "new"))
    request = parse_request("messages", messages=[USER, old, {"role": "assistant", "content": "a"}, USER, new])
    assert [message["content"] for message in request.messages] == ["hello", "a", "hello", "new"]

"""Fuzz every endpoint: no request body causes a server error or more than linear work."""

from __future__ import annotations

import cProfile
import json
import random
import time
import tracemalloc
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import Mock

import httpx
import pytest

from reference_nodes.http import HttpSide
from reference_nodes.http.apis.anthropic import CountTokensApi, Messages
from reference_nodes.http.apis.ollama import Ollama, OllamaPrompt
from reference_nodes.http.apis.openai_responses import Responses
from reference_nodes.http.app import CHAT, COMPLETION, make_app
from reference_nodes.http.base.asgi import MAX_BODY
from reference_nodes.http.base.errors import ApiError, from_request_error
from reference_nodes.http.completion.adapter import Api
from reference_nodes.http.parsers.fields import read_json
from reference_nodes.request_error import RequestError
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.build import length_of, prompt_of
from reference_nodes.text.prompt.constraint import parameters_of
from reference_nodes.text.vocabulary import Vocabulary
from tests.http.bodies import BODIES, JsonPath, replace_at, walk_json
from tests.http.scripted_server import model as model
from tests.http.scripted_server import server as server
from tests.support.http_node import CONTEXT_LENGTH

EDGE_VALUES = (
    None, True, 0, -1, 1.5, 2**32, 2**64, -(10**400), 1e308, "", " ", "a", "-1", "\ud800", "\0", "`a`\r\n", "9" * 5000,
    "</s>", [], [[]], [None], ["a", 1], [[-1, 1]], [{}], {}, {"": ""}, {"type": []}, {"\ud800": 1}, {"9" * 5000: 1},
    json.loads("[" * 150 + "]" * 150), json.loads('{"items":' * 150 + "{}" + "}" * 150),
    json.loads("[" * 800 + "]" * 800),
)  # fmt: skip


# ---------------------------------------------------------------- never a 500


def all_changes() -> list[tuple[str, JsonPath, Any]]:
    """Return (body name, field path, replacement value) for every field and edge value."""
    return [
        (name, field_path, edge_value)
        for name, (_, body) in BODIES.items()
        for field_path, _ in walk_json(body)
        for edge_value in EDGE_VALUES
    ]


def check_no_server_errors(side: HttpSide, changes: list[tuple[str, JsonPath, Any]]) -> None:
    failures = []
    with httpx.Client(base_url=side.address, timeout=120, trust_env=False) as client:
        for name, field_path, new in changes:
            path, body = BODIES[name]
            answer = client.post(path, content=json.dumps(replace_at(body, field_path, new)))
            if answer.status_code not in (200, 400, 404) or '"internal"' in answer.text:
                failures.append(f"{name} {field_path} = {new!a:.60}: {answer.status_code} {answer.text:.200}")
    assert not failures, "\n".join(failures[:40])


def test_sample_bodies_are_valid_and_cover_every_endpoint(server: HttpSide) -> None:
    for name, (path, body) in BODIES.items():
        answer = httpx.post(server.address + path, json=body, timeout=120, trust_env=False)
        assert answer.status_code == 200, (name, answer.text)
    routes: Any = make_app(Mock()).routes
    posted = {route.path for route in routes if "POST" in (route.methods or ())}
    for_the_owner, no_json = {"/dsdp/models", "/dsdp/tokens", "/dsdp/wish"}, {"/dsdp/text"}
    embeddings = {"/v1/embeddings", "/api/embed", "/api/embeddings"}  # test_embeddings.py fuzzes their bodies.
    assert posted - {path for path, _ in BODIES.values()} == for_the_owner | no_json | embeddings


@pytest.mark.parametrize("count", [80, pytest.param(200, marks=pytest.mark.slow)])
def test_some_changed_bodies_are_answered_or_refused(server: HttpSide, count: int) -> None:
    seed = 1
    print("seed", seed)
    check_no_server_errors(server, random.Random(seed).sample(all_changes(), count))


@pytest.mark.campaign
@pytest.mark.parametrize("name", BODIES)
def test_all_changed_bodies_are_answered_or_refused(server: HttpSide, name: str) -> None:
    check_no_server_errors(server, [change for change in all_changes() if change[0] == name])


# ---------------------------------------------------------------- ten times the size

APIS: dict[str, Callable[[], Api]] = {
    "/v1/chat/completions": CHAT, "/v1/completions": COMPLETION, "/v1/messages": Messages, "/v1/responses": Responses,
    "/v1/messages/count_tokens": CountTokensApi, "/api/chat": Ollama, "/api/generate": OllamaPrompt,
}  # fmt: skip
"""The web UI's endpoints are tested separately."""
FILLERS = ("a ", " ", "\n", "[", "[^]", "(", "(?=", "\\", '"\\', "/\\", "a?", "`a`", "{1", "</s>", "é", "<tool_call>")
PARSED_FIELDS = ("pattern", "regex", "grammar", "guided_json", "$ref", "arguments", "prompt")
"""Fields that are parsed character by character."""
Meter = Callable[[Callable[[], object]], float]


def prepare(target: Target, path: str, body: bytes) -> bool:
    """Run all request processing that precedes generation. Return whether the body was accepted."""
    api = APIS[path]()
    with suppress(ApiError):
        try:
            request = api.read(read_json(body))
            if isinstance(api, CountTokensApi):
                return length_of(target, request) > 0
            parameters_of(request, target, prompt_of(target, request))
            return True
        except RequestError as error:
            api.named(from_request_error(error))
    return False


def enlarge(value: Any, filler: str, size: int) -> Any:
    """Grow ``value`` into a similar string, list or object of about ``size`` bytes."""
    if isinstance(value, str):
        return value + filler * (size // len(filler))
    times = size // (len(json.dumps(value)) + 8)
    if isinstance(value, list):
        return [item for item in value for _ in range(times)] if filler == " " else value * times
    return {**value, **{f"{name}{number}": item for name, item in value.items() for number in range(times)}}


def all_growths() -> list[tuple[str, JsonPath, Any, str]]:
    return [
        (name, field_path, value, filler)
        for name, (path, body) in BODIES.items()
        for field_path, value in walk_json(body)
        if path in APIS and isinstance(value, str | list | dict)
        for filler in (
            FILLERS if field_path[-1:] and field_path[-1] in PARSED_FIELDS else FILLERS[: 1 + isinstance(value, list)]
        )
    ]


def calls(work: Callable[[], object]) -> float:
    """Count function calls and generator steps, which do not depend on the machine."""
    with cProfile.Profile() as profile:
        work()
    return sum(entry.callcount for entry in profile.getstats())


def memory(work: Callable[[], object]) -> float:
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def seconds(work: Callable[[], object]) -> float:
    """Return the minimum CPU time of several runs. Call counts miss work in regular expressions and libraries."""
    found = []
    for _ in range(3):
        begin = time.process_time()
        work()
        found.append(time.process_time() - begin)
        if found[-1] < 0.02:
            break
    return min(found)


def check_linear_cost(
    target: Target, growths: list[tuple[str, JsonPath, Any, str]], size: int, meters: dict[Meter, float]
) -> None:
    """``meters`` maps each cost measure to its noise floor."""
    failures = []
    for name, field_path, value, filler in growths:
        path, body = BODIES[name]
        small, large = (
            json.dumps(replace_at(body, field_path, enlarge(value, filler, each))) for each in (size, 10 * size)
        )
        for meter, noise_floor in meters.items() if len(large) <= MAX_BODY else ():
            large_cost = meter(work := partial(prepare, target, path, large.encode()))
            if meter is seconds and noise_floor < large_cost < 1 and not work():
                continue  # It is refused within a second.
            if large_cost > noise_floor and large_cost > 15 * (
                small_cost := meter(partial(prepare, target, path, small.encode()))
            ):
                failures.append(
                    f"{name} {field_path} with {filler!r}: {meter.__name__} {small_cost:g}, then {large_cost:g}"
                )
    assert not failures, "\n".join(failures)


@pytest.mark.slow
def test_some_fields_cost_no_more_than_their_size(model: str) -> None:
    seed = 1
    print("seed", seed)
    growths = all_growths()
    lists = [each for each in growths if isinstance(each[2], list) and len(each[1]) == 1]
    target = Target("parrot", Vocabulary(model), 1 << 17, True, "engine")
    check_linear_cost(target, [*lists, *random.Random(seed).sample(growths, 20)], 2000, {calls: 20_000, memory: 1e6})


@pytest.mark.campaign
@pytest.mark.parametrize(("size", "context"), [(10_000, 1 << 17), (100_000, CONTEXT_LENGTH)])
def test_no_field_costs_more_than_its_size(model: str, size: int, context: int) -> None:
    check_linear_cost(
        Target("parrot", Vocabulary(model), context, True, "engine"), all_growths(), size, {seconds: 0.1, memory: 1e7}
    )

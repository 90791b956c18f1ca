"""A reasoning budget closes the reasoning at an exact token, and the model then answers."""

import json
import random
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from dsdproto.registry import Finish, Role
from dsdproto.roles.client import Client, Committed, Completed, Interrupted, Started
from reference_nodes.client import make_contract
from reference_nodes.http.completion.request import read_chat
from reference_nodes.node import open_node
from reference_nodes.request_error import RequestError
from reference_nodes.sessions import Restarted, Session
from reference_nodes.text.models.catalogue import Target, engine_of
from reference_nodes.text.parsing.output_decoder import OutputDecoder
from reference_nodes.text.response.budget import ReasoningBudget
from reference_nodes.text.response.budget_session import MAX_CLOSINGS, BudgetSession
from reference_nodes.text.response.generation import read_all
from reference_nodes.text.response.stream import ResponseStream, open_answer, reader_for
from tests.support.families import DONE, FAMILIES, ScriptedModel
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.random_responses import QUESTION, Sample

REASONING = "0123456789" * 8
"""One token per character."""
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}}]
REASONERS = [name for name, family in FAMILIES.items() if family.thought]


def request_with(budget, **fields):
    body = {"messages": [QUESTION], "temperature": 0, "max_tokens": 400, **fields}
    return replace(read_chat(body, logprobs=True), reasoning_budget=budget)


@asynccontextmanager
async def serve_family(folder, family):
    """Yield a scripted model, and a function that returns its complete answer to a request."""
    model = ScriptedModel(folder, FAMILIES[family])
    testbed = LiveCluster.create(folder / "testbed")

    async def ask(request):
        async with open_answer(client, target, request, spare=None) as answer:
            await read_all(client, answer)
        return answer

    with model.loaded():
        config = testbed.config(Role.LEADER, Role.VERIFIER, Role.VOTER, target=model.folder, store=folder / "a.db")
        async with open_node(config) as node:
            roles = (Role.CLIENT, Role.DRAFTER, Role.VOTER)
            config = testbed.config(*roles, target=model.folder, draft="ngram", store=folder / "b.db")
            peers = (str(node.address),)
            voter = testbed.config(Role.VOTER, peers=peers, store=folder / "c.db")
            async with open_node(replace(config, peers=peers)) as client, open_node(voter):
                await node.wait_for(Role.VOTER, 2)
                await client.wait_for(Role.LEADER, 1)
                engine = engine_of(client.links_to(Role.LEADER)[0].peer.models, "m")
                target = Target("m", model.vocabulary, 4096, True, engine)
                yield model, ask


@pytest.mark.usual("Qwen 3.5", "gpt-oss", "Ministral 3", "Gemma 4")
@pytest.mark.parametrize("family", REASONERS)
def test_truncation_is_independent_of_token_chunking(tmp_path, family):
    model = ScriptedModel(tmp_path, FAMILIES[family])
    vocabulary = model.vocabulary
    prompt = vocabulary.encode_chat([QUESTION])
    reasoning = "Hm 日本 so."
    written = Sample([], reasoning, "Yes.", []).written(vocabulary)
    for limit in range(32):
        tokens = model.set_response(written, random.Random(limit))
        request = request_with(limit)
        batched, per_token = (
            ReasoningBudget(request, vocabulary, partial(reader_for, request, vocabulary, prompt)) for _ in "ab"
        )
        assert batched.take(tokens) == sum(per_token.take([token]) for token in tokens), f"seed {limit}"
        assert batched.exhausted or limit > 5
        if batched.exhausted:
            batched.close(999, again=False)
            batched.take(vocabulary.encode_more("Yes."))
        decoder = OutputDecoder(vocabulary.stream(), (), reader_for(request, vocabulary, prompt), vocabulary.specials)
        parts = decoder.sort(batched.tokens) + decoder.end()
        truncated, text = ("".join(part.text for part in parts if part.kind == kind) for kind in ("thought", "text"))
        assert reasoning.startswith(truncated) and text == "Yes.", f"seed {limit}"
        assert decoder.thought_tokens <= limit + 2 * truncated.endswith(("日", "本")), f"seed {limit}"


@pytest.mark.usual("Qwen 3.5")
@pytest.mark.parametrize("family", ["Qwen 3.5", "gpt-oss"])
@in_trio
async def test_text_json_and_tool_calls_follow_truncated_reasoning(tmp_path, family):
    schema = {"response_format": {"type": "json_object"}}
    async with serve_family(tmp_path, family) as (model, ask):
        for fields, text, calls in (
            ({"stream": True}, REASONING, []),
            ({"speculative": {"enabled": False}}, REASONING, []),
            (schema, '{"a": 1}', []),
            ({"tools": TOOLS}, "", [("f", {})]),
            ({"tools": TOOLS, "tool_choice": "required"}, "", [("f", {})]),
        ):
            sample = Sample(fields.get("tools", []), REASONING, text, calls)
            expected = replace(sample, thought=REASONING[:45]).written(model.vocabulary)
            rest = text + DONE if text else expected.partition(model.vocabulary.dialect.thought.closing)[2]
            model.queue_responses(sample.written(model.vocabulary), rest)
            answer = await ask(request_with(45, **fields))
            assert (answer.done.thought, answer.done.text, answer.finish) == (REASONING[:45], text, "stop"), fields
            assert [(call.name, json.loads(call.arguments)) for call in answer.calls] == calls
            prompt = model.vocabulary.encode_chat([QUESTION], request_with(45, **fields).tools)
            assert model.vocabulary.whole(model.target.prompt) + rest == model.vocabulary.whole(prompt) + expected
            usage = answer.usage()
            assert usage["prompt_tokens"] == len(prompt)
            assert usage["completion_tokens"] == len(model.vocabulary.encode_more(expected))
            assert usage["completion_tokens_details"]["reasoning_tokens"] == 45
            assert answer.stats.accepted == answer.accepted
            # The grammar forces the colon after a key, which therefore needs neither a round nor a draft.
            num_forced = text.count(":")
            assert answer.stats.rounds + answer.accepted >= 45 + len(text) - num_forced
            assert set(answer.done.origins) <= {0, *answer.done.drafters}
        model.queue_responses(sample.written(model.vocabulary), f"Not JSON{DONE}")
        assert (await ask(request_with(3, **schema, max_tokens=40))).done.text.startswith("{")


@in_trio
async def test_other_limits_still_hold(tmp_path):
    async with serve_family(tmp_path, "Ministral 3") as (model, ask):
        for budget, fields, expected in (
            (0, {}, ("", "Cut.", "stop", 9)),
            (2, {"commit": "quorum"}, ("01", "Cut.", "stop", 11)),
            (99, {}, ("0123", "Own.", "stop", 11)),
            (2, {"stop": "t"}, ("01", "Cu", "stop", 9)),
            (2, {"max_tokens": 3}, ("01", "", "length", 3)),
            (2, {"max_tokens": 5}, ("01", "", "length", 5)),
            (2, {"max_tokens": 7, "logprobs": True}, ("01", "C", "length", 7)),
        ):
            model.queue_responses(f"[THINK]0123[/THINK]Own.{DONE}", f"Cut.{DONE}")
            answer = await ask(request_with(budget, **fields))
            assert (answer.done.thought, answer.done.text, answer.finish, answer.tokens) == expected
        assert [entry.token for entry in answer.judged()] == model.vocabulary.encode_more("C")

        model.queue_responses("[THINK]0123", f"Cut.{DONE}")
        assert (await ask(replace(request_with(2), messages=(), prompt="Q"))).done.text == "01\n\nCut."

        model.queue_responses(*["[THINK]0123"] * (MAX_CLOSINGS + 1))
        answer = await ask(request_with(2))
        assert (answer.done.thought, answer.finish) == ("01", "length")

        with pytest.raises(RequestError, match="receipt"):
            await ask(replace(request_with(2), receipt=True))


@pytest.mark.parametrize("restarting", [0, 1])
@in_trio
async def test_either_session_of_an_unstreamed_response_may_start_over(tmp_path, monkeypatch, restarting):
    vocabulary = ScriptedModel(tmp_path, FAMILIES["Ministral 3"]).vocabulary
    request, started = request_with(2), Started("m", bytes(32), "")
    prompt = vocabulary.encode_chat([QUESTION])
    contract = make_contract((vocabulary.size, vocabulary.digest), prompt, max_tokens=40)
    sessions = [Session(Client(bytes(16), contract, 0, False)) for _ in range(2)]
    for number, (lost, text) in enumerate([("[THINK]9", "[THINK]0123"), ("Lost", "Cut.")]):
        items = [Committed(0, tuple(vocabulary.encode_more(lost)), None), Interrupted("reset", None)]
        items = [*items, Restarted("m", bytes(32), "", 0)] if number == restarting else []
        items += [Committed(0, tuple(vocabulary.encode_more(text)), None), Completed(Finish.LENGTH, None)]
        for item in started, *items:
            sessions[number].push(item)
    monkeypatch.setattr("reference_nodes.text.response.chained_session.end_session", lambda *_: trio.sleep(0))
    budget = ReasoningBudget(request, vocabulary, partial(reader_for, request, vocabulary, prompt))
    async with trio.open_nursery() as nursery:
        node = SimpleNamespace(nursery=nursery)
        with BudgetSession(node, sessions[0], budget, contract, lambda *_: nullcontext(sessions[1])).running() as both:
            answer = ResponseStream(node, both, Target("m", vocabulary, 4096, True), request, 0.0)
            parts = await answer.all_parts()
    thought, text = ("".join(part.text for part in parts if part.kind == kind) for kind in ("thought", "text"))
    assert (thought, text, answer.done.tokens) == ("01", "Cut.", budget.tokens)
    assert all(each.discards for each in sessions)

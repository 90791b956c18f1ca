"""Requests for several completions (`n`): each choice has its own seed, and invalid counts are rejected."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import openai
import pytest

from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.completion.request import read_chat
from tests.http.servers import MESSAGES, client_of, expected_text, serve_node
from tests.support.live_nodes import TARGET, LiveCluster, in_trio

REQUEST: Any = {"model": TARGET, "messages": MESSAGES, "max_tokens": 20, "temperature": 0.8, "seed": 5, "n": 3}
EXPECTED = [expected_text(20, 0.8, seed) for seed in (5, 6, 7)]


@in_trio
async def test_each_choice_has_its_own_seed(tmp_path: Path) -> None:
    async with serve_node(LiveCluster.create(tmp_path)) as (_, server), client_of(server) as client:
        whole = await client.chat.completions.create(**REQUEST)
        assert [choice.message.content for choice in whole.choices] == EXPECTED
        assert [choice.index for choice in whole.choices] == [0, 1, 2]
        assert whole.usage is not None and whole.usage.completion_tokens == 60
        assert whole.usage.total_tokens == whole.usage.prompt_tokens + 60
        texts, ids, usage = ["", "", ""], set(), None
        async for chunk in await client.chat.completions.create(
            **REQUEST, stream=True, stream_options={"include_usage": True}
        ):
            ids.add(chunk.id)
            usage = chunk.usage
            for choice in chunk.choices:
                texts[choice.index] += choice.delta.content or ""
        assert texts == EXPECTED and len(ids) == 1
        assert usage is not None and usage.total_tokens == whole.usage.total_tokens
        with pytest.raises(openai.BadRequestError, match="holds"):
            await client.chat.completions.create(**{**REQUEST, "messages": [{"role": "user", "content": "a" * 99999}]})
        with pytest.raises(openai.BadRequestError, match="can only be 1 on this endpoint"):
            await client.responses.create(model=TARGET, input="Hi", extra_body={"n": 2})


@pytest.mark.parametrize(("fields", "param"), [({"n": 9}, "n"), ({"n": 0}, "n"), ({"n": 2, "best_of": 4}, "best_of")])
def test_invalid_choice_counts(fields: dict[str, int], param: str) -> None:
    with pytest.raises(ApiError) as caught:
        read_chat({"messages": MESSAGES, **fields})
    assert caught.value.param == param

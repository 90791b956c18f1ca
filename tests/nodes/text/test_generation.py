"""Collecting a full response: tokens, text and statistics, and early stops by a stop string or the caller."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from dsdproto.registry import Finish, Role
from dsdproto.roles.client import Committed, Completed, Interrupted, Resumed, Started
from reference_nodes.node import Node, open_node
from reference_nodes.text.parsing.output_decoder import Piece
from reference_nodes.text.response.generation import generate
from reference_nodes.text.response.session_stats import Generation
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.live_nodes import TARGET, LiveCluster, contract, in_trio, target_only

LENGTH = 400
CONTRACT = contract(LENGTH)


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> LiveCluster:
    return LiveCluster.create(Path(tmp_path_factory.mktemp("testbed")))


@asynccontextmanager
async def open_single_node(testbed: LiveCluster) -> AsyncIterator[Node]:
    async with open_node(testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER, host=None)) as node:
        yield node


@in_trio
async def test_a_stop_string_ends_text_and_tokens_together(testbed: LiveCluster) -> None:
    words = [str(token) for token in target_only(CONTRACT)]
    stop = f"{words[20]} {words[21]}"
    chunks: list[str] = []
    streamed_tokens: list[int] = []

    def on_text(pieces: Sequence[Piece]) -> None:
        chunks.extend(text for text, _ in pieces)

    async with open_single_node(testbed) as node:
        result = await generate(
            node,
            CONTRACT,
            stream=Vocabulary(TARGET).stream(),
            stops=[stop],
            say=on_text,
            show=lambda tokens, origins: streamed_tokens.extend(tokens),
        )
    whole = " ".join(words)
    assert result.text == "".join(chunks) == whole[: whole.index(stop)]
    assert result.stopped and tuple(result.tokens) == tuple(streamed_tokens) == target_only(CONTRACT)[:22]
    # The leader reports its actual work, which slightly exceeds what was needed.
    assert result.finish is Finish.CLOSED and 22 <= result.rounds < LENGTH
    assert 0 < result.first <= result.last <= result.seconds  # Times of the first token, the last token and the end.


@in_trio
async def test_early_stop_returns_committed_tokens(testbed: LiveCluster) -> None:
    seen: list[int] = []
    async with open_single_node(testbed) as node:
        result = await generate(
            node, CONTRACT, show=lambda tokens, origins: seen.extend(tokens), enough=lambda: len(seen) >= 10
        )
    assert 10 <= len(result.tokens) < LENGTH and result.tokens == seen == list(target_only(CONTRACT)[: len(seen)])
    assert (result.text, result.stopped, result.finish) == ("", False, Finish.CLOSED)


def test_stall_lasts_until_the_next_token() -> None:
    result = Generation()
    items = [
        (0.1, Started("m", b"", "p")),
        (0.5, Committed(0, (7, 8), None)),
        (0.7, Interrupted("lost")),
        (1.0, Resumed("m", b"", "p", 1)),
        (1.2, Interrupted("lost again")),
        (1.5, Resumed("m", b"", "p", 2)),
        (2.5, Committed(2, (9,), b"\1")),
        (2.6, Completed(Finish.LENGTH, None)),
    ]
    for now, item in items:
        result.note(item, now)
    (stall,) = result.stalls
    assert stall.document() == {
        "at_token": 2, "reason": "lost", "view": 2, "resumed_after_s": 1.0, "stall_s": 2.0
    }  # fmt: skip
    assert (result.tokens, result.origins, result.first, result.last, result.seconds) == (
        [7, 8, 9],
        b"\0\0\1",
        0.5,
        2.5,
        2.6,
    )

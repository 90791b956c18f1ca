"""Run a session to completion, and return its tokens, text and statistics.

Optional callbacks receive the tokens and text as they are committed, and report queueing and stalls.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import trio

from dsdproto.roles.client import Waiting
from dsdproto.wire.messages import Contract
from reference_nodes.client import PATIENCE, Session, end_session, open_session
from reference_nodes.node import Node
from reference_nodes.receipts import receipt_of
from reference_nodes.text.parsing import Kind
from reference_nodes.text.parsing.output_decoder import Piece, Stream, pieces_of
from reference_nodes.text.response.session_stats import Generation, Stall
from reference_nodes.text.response.session_stream import SessionStream, TextDelta

WaitCallback = Callable[[Waiting | None], None]
"""Callback for changes in a session's queue or prefill status; None means that it is no longer waiting."""
TokenCallback = Callable[[tuple[int, ...], bytes], None]
"""Callback for committed tokens and, for each, the number of the drafter that proposed it (0 is the target)."""
TextCallback = Callable[[Sequence[Piece]], None]
"""Callback for streamed text."""
StallCallback = Callable[[Stall], None]
"""Callback for a stall: when it begins, when a voter takes over, and when tokens resume."""


async def generate(
    node: Node,
    contract: Contract,
    *,
    max_drafters: int = 8,
    leader: bytes | None = None,
    show: TokenCallback | None = None,
    watch: StallCallback | None = None,
    wait: float = 10.0,
    patience: float = PATIENCE,
    news: WaitCallback | None = None,
    enough: Callable[[], bool] | None = None,
    domain: bytes | None = None,
    followers: int = 0,
    stream: Stream | None = None,
    stops: Sequence[str] = (),
    say: TextCallback | None = None,
    receipt: bool = False,
) -> Generation:
    """Run one session to its end. Raises NoLeader, SessionFailed; NoReceipt if a requested receipt is missing.

    :param contract: the request: prompt, sampling parameters and limits.
    :param wait: seconds to wait for a leader.
    :param patience: seconds without a token after which an interrupted session fails.
    :param domain: sessions of the same domain may share a prefix cache.
    :param followers: number of standby verifiers that can take over at once.
    :param enough: called after each block; the session ends once it returns true.
    :param stream: detokenizer, for the text callback and :attr:`Generation.text`.
    :param stops: strings that end the text.
    :param receipt: request a signed receipt, for :attr:`Generation.receipt`.
    """
    begin = time.perf_counter()
    opening = open_session(
        node,
        contract,
        max_drafters=max_drafters,
        leader=leader,
        wait=wait,
        patience=patience,
        domain=domain,
        followers=followers,
        receipt=receipt,
    )
    async with opening as session:
        events = SessionStream(node, session, begin, stream, stops)
        return await read_all(node, events, show=show, watch=watch, news=news, enough=enough, say=say, receipt=receipt)


async def read_all(
    node: Node,
    reading: SessionStream,
    *,
    show: TokenCallback | None = None,
    watch: StallCallback | None = None,
    news: WaitCallback | None = None,
    enough: Callable[[], bool] | None = None,
    say: TextCallback | None = None,
    receipt: bool = False,
    think: TextCallback | None = None,
) -> Generation:
    """Read an open session to its end, with the arguments and errors of :func:`generate`. ``think`` gets reasoning."""
    session, result = reading.session, reading.done
    ending = False
    stall: Stall | None = None
    texts: list[str] = []
    async with _report_waiting(node, session, news):
        async for item in reading:
            if watch is not None and result.stalls and result.stalls[-1] != stall:
                stall = dataclasses.replace(result.stalls[-1])
                watch(result.stalls[-1])
            if not isinstance(item, TextDelta):
                continue
            if show is not None and item.tokens:
                show(item.tokens, item.origins)
            texts.append(item.text)
            thought = pieces_of(item.parts, Kind.THOUGHT)
            result.thought += "".join(text for text, _ in thought)
            if think is not None:
                think(thought)
            if say is not None:
                say(item.pieces)
            if enough is not None and not ending and enough():
                ending = True
                await end_session(node, session)
        result.text = "".join(texts)
        result.drafters = dict(session.drafters)
        if receipt:
            result.receipt = receipt_of(session, None if node.identity is None else node.identity.authority)
    return result


@asynccontextmanager
async def _report_waiting(node: Node, session: Session, news: WaitCallback | None) -> AsyncIterator[None]:
    """Report changes in the session's waiting status to the callback while the block runs."""

    async def report() -> None:
        assert news is not None
        last = None
        with scope:
            while True:
                await session.change()
                if session.waiting != last:
                    last = session.waiting
                    news(last)

    scope = trio.CancelScope()
    if news is not None:
        node.nursery.start_soon(report)
    try:
        yield
    finally:
        scope.cancel()

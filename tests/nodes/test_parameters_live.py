"""Grammars and penalties over real sockets, through the client's own functions."""

from __future__ import annotations

from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from dsdproto.registry import Finish, GrammarKind, Role
from dsdproto.sampling import SamplingParameters
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.wire.parameters import Parameters
from reference_nodes.client import SessionFailed, make_contract, open_session
from reference_nodes.node import open_node
from tests.support.live_nodes import PROMPT, LiveCluster, drafter, in_trio, vocabulary

# A small finite automaton over token ids, in the binary format of the "table/1" test grammar engine.
GRAMMAR_TABLE = bytes.fromhex("07000100001a000000021000000000")


@in_trio
async def test_a_grammar_and_penalties_reach_the_target(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    penalties = parameters_from_floats(presence=1.5, repetition=1.2, bias={44: -3.0})
    constrained = replace(penalties, engine="table/1", kind=int(GrammarKind.TABLE), grammar=GRAMMAR_TABLE)
    streams = []
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(Role.LEADER, Role.VERIFIER)))
        peers = (str(leader.address),)
        await stack.enter_async_context(
            open_node(testbed.config(Role.DRAFTER, draft=drafter(1), host=None, peers=peers))
        )
        await leader.wait_for(Role.DRAFTER)
        client = await stack.enter_async_context(open_node(testbed.config(Role.CLIENT, host=None, peers=peers)))

        async def generate(parameters: Parameters, drafters: int) -> tuple[int, ...]:
            sampling = SamplingParameters.from_floats(1.2)
            contract = make_contract(
                vocabulary(), PROMPT, max_tokens=60, sampling=sampling, stop_tokens=(0,), parameters=parameters
            )
            async with open_session(client, contract, max_drafters=drafters) as session:
                async for _ in session:
                    continue
            assert session.result is not None and session.result.finish is Finish.STOP_TOKEN
            return session.tokens

        streams = [await generate(constrained, drafters) for drafters in (0, 8)]
        with pytest.raises(SessionFailed, match=r"a table of 14 bytes"):
            await generate(replace(constrained, grammar=GRAMMAR_TABLE[1:]), 0)
    assert streams[0] == streams[1] and streams[0][-2] % 4 in (1, 3)

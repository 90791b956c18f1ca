"""Cases for probes (section 14.14)."""

from __future__ import annotations

from functools import partial

from conformance.case import ALONE
from conformance.live._session_helpers import live_case
from conformance.live.peer import Peer
from conformance.live.testee import LiveTestee
from conformance.live.verifying import Assignment, assign
from conformance.verdict import Failed
from dsdproto.registry import Feature

FEATURES = (1, 3, 5, int(Feature.PROBES))
probe_case = partial(live_case, needs=("PROBES",), since="draft-7", serial=ALONE)


async def _assign(t: LiveTestee, peer: Peer, probe: int | None = 1, max_tokens: int = 8) -> Assignment:
    return await assign(peer, await t.session(prompt=(0,), max_tokens=max_tokens), probe=probe)


@probe_case("verifier/probe-only", "Only a probe is answered with `timings`", "PB-1")
async def only_probes(t: LiveTestee) -> None:
    peer = await t.connect(features=FEATURES)
    for probe, max_tokens in ((None, 8), (0, 8), (1, 33)):
        running = await _assign(t, peer)
        if running.answer.timings is None:
            await running.ask()
        work = await _assign(t, peer, probe, max_tokens)
        t.trial.expect("PB-1", "a session is answered with `timings`", None, work.answer.timings)
        await work.ask()
        await work.release()
        await running.release()


@probe_case("verifier/probe-shared", "A second leader's probe does not run beside the first", "PB-2")
async def shared(t: LiveTestee) -> None:
    peers = [await t.connect(features=FEATURES) for _ in range(2)]
    probes = [await _assign(t, peer) for peer in peers]
    if all(each.answer.timings is None for each in probes):
        raise Failed("PB-2", "two probes run at once", "`timings`", "none", timed=True)
    for each in probes:
        await each.release()

"""Cases for probes (section 14.14): short sessions with which a leader measures a verifier's speed.

A verifier may answer a probe with `timings` in ASSIGNED, so that it need not run.
"""

from __future__ import annotations

from functools import partial

from conformance.case import ALONE
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import Assignment, assign
from conformance.live._kit.peer import Peer
from conformance.live._kit.register import live_case
from conformance.verdict import Failed
from dsdproto.registry import Feature

FEATURES = (1, 3, 5, int(Feature.PROBES))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
probe_case = partial(live_case, needs=("PROBES",), since="draft-7", serial=ALONE)


async def _assign(t: LiveHarness, peer: Peer, probe: int | None = 1, max_tokens: int = 8) -> Assignment:
    return await assign(peer, await t.session(prompt=(0,), max_tokens=max_tokens), probe=probe)


@probe_case("verifier/probe-only", "Only a probe is answered with `timings`", "PB-1")
async def only_probes(t: LiveHarness) -> None:
    peer = await t.connect(features=FEATURES)
    for probe, max_tokens in ((None, 8), (0, 8), (1, 33)):  # Not marked as a probe, or too long for one.
        running = await _assign(t, peer)
        if running.answer.timings is None:
            await running.ask()  # Run one VERIFY round and check its verdict.
        work = await _assign(t, peer, probe, max_tokens)
        t.trial.expect("PB-1", "a session is answered with `timings`", None, work.answer.timings)
        await work.ask()
        await work.release()
        await running.release()


@probe_case("verifier/probe-shared", "A second leader's probe does not run beside the first", "PB-2")
async def shared(t: LiveHarness) -> None:
    peers = [await t.connect(features=FEATURES) for _ in range(2)]
    probes = [await _assign(t, peer) for peer in peers]
    if all(each.answer.timings is None for each in probes):
        raise Failed("PB-2", "two probes run at once", "`timings`", "none", timed=True)
    for each in probes:
        await each.release()

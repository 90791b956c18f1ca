"""Cases for checkpoints (section 14.16), at verifiers and leaders."""

from __future__ import annotations

from functools import partial

from conformance.live._kit.client import run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.kv_cache import ABSENT, DISK_FEATURES, PLAIN_FEATURES, cached_prompt, names_of
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.register import live_case
from conformance.live._kit.verifier import mock_verifier
from dsdproto.registry import ALPN_STATE, Role
from dsdproto.wire.messages import Done, Fetch, Held

BRANCHES = ((64,), (200, 0, 200, 2**32 - 1))
"""A plausible hint, and one that is unordered, repeated and out of range."""
checkpoint_case = partial(live_case, needs=("CHECKPOINTS",), since="draft-8")


@checkpoint_case("leader/branches", "Any branch points are accepted, even with an older verifier", "CP-3", "C-10")
async def leader_branches(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model(), connect={"features": PLAIN_FEATURES})
    for branches in BRANCHES:
        await run_stream(t, solo_session(t, max_tokens=4), branches=branches, features=DISK_FEATURES)


@checkpoint_case("verifier/branches", "Branch points change no verdict", "CP-3")
async def verifier_branches(t: LiveHarness) -> None:
    peer = await t.connect(features=DISK_FEATURES)
    for branches in BRANCHES:
        channel = await assign(peer, await t.session(prompt=await cached_prompt(t)), branches=branches)
        await channel.ask()
        await channel.release()


@checkpoint_case(
    "verifier/checkpoint-absent",
    "A request for a checkpoint gets no block; the test model has no checkpoints",
    "CP-2",
    "CP-1",
    needs=("CHECKPOINTS", "STATE"),
    serial="state",
)
async def checkpoint_absent(t: LiveHarness) -> None:
    session = await t.session(prompt=await cached_prompt(t))
    names = names_of(session) or [t.rng.randbytes(32)]
    await (await assign(await t.connect(features=DISK_FEATURES), session)).ask()
    fetcher = await t.connect(Role.VERIFIER, features=DISK_FEATURES, alpn=ALPN_STATE)
    channel = await fetcher.open(Fetch(names=b"".join(names), until=0, checkpoint=1))
    held = await fetcher.expect(Held, channel, "CP-2")
    t.trial.expect("CP-2", "HELD offers a checkpoint that the layout lacks", ABSENT * len(names), held.digests)
    await fetcher.send(Done(), channel)

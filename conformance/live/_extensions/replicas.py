"""Leader cases for replicas (section 15.6): verifiers with the same files, of which only one has a numeric profile."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from conformance.live._kit.client import open_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import NO_PROFILE
from conformance.live._kit.verifier import MockVerifier
from conformance.verdict import Unsupported
from dsdproto.registry import Role
from dsdproto.wire.messages import Assign, Opened

SOURCE = bytes(range(32))


async def _connect(t: LiveHarness, profile: bytes | None, text: str, **options: Any) -> MockVerifier:
    offer = replace(t.own_model().offer(), profile=profile, profile_text=text, source=SOURCE)
    peer = await t.connect(Role.VERIFIER, models=(offer,))

    async def on_assign(_: Assign) -> object:
        return replace(verifier.assigned(), profile=profile or NO_PROFILE, profile_text=text)

    verifier = MockVerifier(t, peer, t.own_model(), take=on_assign, **options)
    t.nursery.start_soon(verifier.serve)
    await peer.alive("H-2")
    return verifier


@live_case("leader/replica-failover", "A stream for any replica continues on an unlike one", "RP-3", since="draft-9")
async def failover(t: LiveHarness) -> None:
    model = t.own_model()
    targets = (model.profile, model.profile_text), (None, "a")
    both = [await _connect(t, profile, text, allowed=2) for profile, text in targets]
    stream = await open_stream(t, solo_session(t, max_tokens=4))
    if SOURCE.hex() not in (await stream.start()).profile_text:
        raise Unsupported("this leader binds a stream to its first verifier's target")
    first, second = both if both[0].assigns else both[::-1]
    await first.wait_for_verify(3)
    await first.peer.hang_up()
    await second.wait_for_verify(1, "RP-3")
    await stream.finish()


@live_case("leader/replica-required-profile", "A replica does not remove a required profile", "RP-4", since="draft-9")
async def required_profile(t: LiveHarness) -> None:
    model = t.own_model()
    await _connect(t, model.profile, model.profile_text)
    await _connect(t, None, "a")
    stream = await open_stream(t, solo_session(t, profile=model.profile, max_tokens=4))
    arrival = await stream.peer.anything(stream.channel, "S-1", "OPENED")
    if isinstance(arrival.message, Opened):
        t.trial.expect("RP-4", "OPENED lacks the contract's profile", model.profile, arrival.message.profile)
    stream.peer.put_back(arrival)
    await stream.start()
    await stream.finish()

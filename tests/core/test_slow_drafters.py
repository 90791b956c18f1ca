"""Slow, distant and guest drafters speed up their own sessions where possible, and never slow down a session.

Each test simulates a home network: a server that runs the target and optionally a local drafter, plus remote drafters.
A guest, such as a phone's browser, may draft only for sessions that name it. Constants such as BROWSER and NATIVE are
latency profiles. A target's step time is its seconds per token without drafts, the baseline for speedups.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from statistics import geometric_mean
from typing import Any

import pytest

from dsdproto import _testing
from dsdproto._scheduler.tuning import SESSIONS_PER_DRAFTER
from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.effects import Received, Show
from dsdproto.registry import ErrorCode, Role
from dsdproto.roles.leader import totals
from dsdproto.wire.messages import Advance, Attach, Block, Capacity, Error, Open
from tests.core.phones import (
    BROWSER,
    CLIENT,
    FAST_LARGE_TARGET,
    GPU,
    LARGE_TARGET,
    MEDIUM_TARGET,
    NATIVE,
    SERVER,
    SLOW_BROWSER,
    Device,
    HomeCluster,
    first_response_speedup,
)

USELESS_DRAFTER = replace(BROWSER, rates=(0.0,))


def sent(home: HomeCluster, to: str, kind: type = object) -> Iterator[Any]:
    return (message for _, _, name, message in home.world.log if name == to and isinstance(message, kind))


def drafters_of(home: HomeCluster, session: bytes) -> set[str]:
    drafters = home.leader.sessions[session].drafters.values()
    return {drafter.entry.node_id.rstrip(b"\0").decode() for drafter in drafters}


def start_session(home: HomeCluster, guest: str | None, **more: int) -> bytes:
    """Open a session, and run until it is generating."""
    session = home.open(200, guest, **more)
    home.world.run(lambda: len(home.blocks[session]) > 2)
    return session


# ---------------------------------------------------------------- speed


@pytest.mark.parametrize(
    ("target", "phone", "rtt", "min_speedup"),
    [
        (LARGE_TARGET, BROWSER, 0.005, 1.7),
        (LARGE_TARGET, BROWSER, 0.1, 1.4),
        (FAST_LARGE_TARGET, BROWSER, 0.1, 1.4),
        (MEDIUM_TARGET, BROWSER, 0.1, 1.08),
        (MEDIUM_TARGET, SLOW_BROWSER, 0.005, 0.995),
        (GPU, BROWSER, 0.1, 0.995),
    ],
)
def test_first_response_with_a_phone(target: Device, phone: Device, rtt: float, min_speedup: float) -> None:
    assert first_response_speedup(target, phone, rtt, homes=3) > min_speedup


@cache
def local_seconds_per_token(one_core: bool) -> float:
    return HomeCluster(LARGE_TARGET, NATIVE, one_core=one_core).seconds_per_token(200)


@pytest.mark.parametrize("guest", [True, False])
@pytest.mark.parametrize("one_core", [True, False])
def test_distant_drafter_does_not_pause_the_local_one(one_core: bool, guest: bool) -> None:
    home = HomeCluster(LARGE_TARGET, NATIVE, one_core=one_core).join("far", BROWSER, 0.1, guest)
    assert local_seconds_per_token(one_core) / home.seconds_per_token(200, "far") > 0.98


@pytest.mark.parametrize("seed", [11, 12, 13])
def test_better_distant_drafter_replaces_the_local_one(seed):
    """A laptop joins a cloud machine later. Alone, the local drafter gives a speedup of 1.1, and the laptop 1.7."""
    target = Device(0.040, 0.002, 0.0025)
    local = Device(0.006, 0.0, 0.0002, rates=(0.3,))
    home = HomeCluster(target, local, one_core=True, luck=seed)
    home.seconds_per_token(32)
    home.join("laptop", replace(local, step=0.001, rates=(0.8,)), 0.040, guest=False)
    assert any(target.step / home.seconds_per_token(200) > 1.4 for _ in range(5))


@pytest.mark.parametrize("remote", [NATIVE, SLOW_BROWSER])
def test_redundant_local_drafter_is_paused_unless_faster(remote: Device) -> None:
    home = HomeCluster(FAST_LARGE_TARGET, NATIVE, one_core=True).join("near", remote, guest=False)
    home.seconds_per_token(130)
    # The drafters that are in backoff because of their low marginal gain.
    paused = [link for link, each in home.leader.links.items() if each.is_paused]
    assert paused == [LOCAL_LINK if remote is NATIVE else home.links["near"].ends[1][1]]  # local or remote link


def test_local_drafter_covers_for_a_phone_during_prefill() -> None:
    slow_prefill = replace(BROWSER, reading=0.05)  # seconds per prompt token
    home = HomeCluster(FAST_LARGE_TARGET, NATIVE, one_core=True).join("phone", slow_prefill)
    home.seconds_per_token(100, "phone", prompt=8)
    assert FAST_LARGE_TARGET.step / home.seconds_per_token(60, "phone", prompt=400) > 1.3


@pytest.mark.parametrize("guest", [True, False])
def test_only_the_useless_drafter_is_paused(guest: bool) -> None:
    """Its backoff does not affect the next user's drafter, which was connected throughout."""
    home = HomeCluster(LARGE_TARGET).join("good", BROWSER, guest=guest).join("bad", USELESS_DRAFTER)
    home.seconds_per_token(30, "good", drafters=1)
    home.seconds_per_token(40, "bad", drafters=1)
    assert [advance.credit for advance in sent(home, "bad", Advance) if advance.credit is not None][-1] == 0
    control = HomeCluster(LARGE_TARGET).join("good", BROWSER, guest=guest)
    control.seconds_per_token(30, "good", drafters=1)
    control.seconds_per_token(40, drafters=0)
    assert (
        home.seconds_per_token(40, "good", drafters=1)
        < 1.01 * control.seconds_per_token(40, "good", drafters=1)
        < LARGE_TARGET.step / 1.4
    )


@pytest.mark.slow
def test_short_later_response_with_a_phone_is_no_slower_than_0_4_0() -> None:
    """The speedup of a 40-token response varies from 1.45 to over 2. Version 0.4.0 averages 1.86 on these 24 seeds."""
    speedups = []
    for number in range(24):
        home = HomeCluster(LARGE_TARGET, luck=1 + 7919 * number).join("phone", BROWSER)
        home.seconds_per_token(30, "phone", drafters=1)
        home.seconds_per_token(40, drafters=0)
        speedups.append(LARGE_TARGET.step / home.seconds_per_token(40, "phone", drafters=1))
    assert geometric_mean(speedups) > 1.86


def test_paused_drafter_stays_paused_after_reconnecting() -> None:
    home = HomeCluster(LARGE_TARGET).join("phone", USELESS_DRAFTER)
    home.seconds_per_token(40, "phone")
    home.world.cut(home.links["phone"])
    home.connect("phone")
    home.seconds_per_token(5, "phone")
    assert [attach.credit for attach in sent(home, "phone", Attach)] == [48, 0]


def test_guest_does_not_slow_concurrent_users() -> None:
    def other_user(home: HomeCluster) -> float:
        session = home.open(40)
        home.open(200, "phone")
        return home.finish(session)

    assert other_user(HomeCluster(LARGE_TARGET)) / other_user(HomeCluster(LARGE_TARGET).join("phone", BROWSER)) > 0.99


def test_two_guests_draft_at_the_same_time() -> None:
    home = HomeCluster(LARGE_TARGET).join("one", BROWSER).join("two", BROWSER)
    for session in [home.open(60, "one"), home.open(60, "two")]:
        assert home.finish(session) < LARGE_TARGET.step / 1.2


# ---------------------------------------------------------------- a guest's drafter slot


@pytest.mark.parametrize("late", [True, False])
def test_guest_attaches_to_its_own_full_session(late: bool) -> None:
    home = HomeCluster(LARGE_TARGET).join("one", NATIVE, guest=False).join("two", NATIVE, guest=False)
    if not late:
        home.join("phone", BROWSER)
    own, other = start_session(home, "phone", drafters=2), start_session(home, None, drafters=3)
    if late:
        home.join("phone", BROWSER)
    assert "phone" in drafters_of(home, own) and len(drafters_of(home, own)) == 2
    assert drafters_of(home, other) == {"one", "two"}
    home.finish(other)
    assert {attach.session for attach in sent(home, "phone", Attach)} == {own}


def test_busy_cluster_drafter_is_attached_alongside_a_guest() -> None:
    home = HomeCluster(LARGE_TARGET).join("member", NATIVE, guest=False).join("phone", BROWSER)
    home.leader.links[home.links["member"].ends[1][1]].drafts = SESSIONS_PER_DRAFTER
    assert drafters_of(home, start_session(home, "phone")) == {"member", "phone"}


def test_a_guests_new_link_takes_over_from_the_old_one() -> None:
    home = HomeCluster(LARGE_TARGET).join("phone", BROWSER)
    session, old = start_session(home, "phone"), home.links["phone"]
    home.connect("phone")
    home.world.cut(old)
    assert [key[0] for key in home.leader.sessions[session].drafters] == [home.links["phone"].ends[1][1]]


def test_no_block_of_another_session_names_a_guest() -> None:
    home = HomeCluster(LARGE_TARGET, NATIVE).join("phone", BROWSER)
    home.seconds_per_token(20, "phone")
    home.world.log.clear()
    home.seconds_per_token(20)
    named = {entry.node_id for block in sent(home, CLIENT, Block) for entry in block.drafters or ()}
    assert named == {_testing.node_id(SERVER)}


def test_guest_is_limited_to_the_drafter_role() -> None:
    """A guest that claims every role cannot verify, vote or open a session, and gets no cluster announcements."""
    home = HomeCluster(LARGE_TARGET).join("phone", BROWSER)
    server, phone = home.world.nodes[SERVER], home.world.nodes["phone"].machine
    phone.hello = replace(phone.hello, roles=tuple(sorted(map(int, Role))), models=server.machine.hello.models)
    home.connect("phone")
    link = home.links["phone"].ends[1][1]
    server.handle(Received(link, 0, Capacity(role=int(Role.VERIFIER), sessions=0, room=9)))
    peer = home.leader.links[link]
    assert not peer.does(Role.VERIFIER) and peer.load is None and peer.node_id not in home.leader.met
    home.seconds_per_token(5)
    (request,) = sent(home, SERVER, Open)
    server.handle(Received(link, 1, request))
    server.perform(server.machine.perform(Role.VERIFIER, [Show(server.machine.hello.models)], home.world.now))
    server.perform(server.machine.leave(1.0, home.world.now))
    (refusal,) = sent(home, "phone")
    assert isinstance(refusal, Error) and refusal.code == ErrorCode.ROLE_UNSUPPORTED


def test_statistics_keep_members_and_latest_guests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(totals, "MAX_GUESTS", 2)
    home = HomeCluster(LARGE_TARGET, NATIVE)
    for name in "abc":
        home.join(name, BROWSER).seconds_per_token(8, name)
    assert set(home.leader.totals.drafters) == set(map(_testing.node_id, (SERVER, "b", "c")))


def test_drafter_prefills_a_long_prompt_after_a_short_response() -> None:
    home = HomeCluster(LARGE_TARGET).join("native", NATIVE, guest=False)
    home.seconds_per_token(8)
    assert home.seconds_per_token(40, prompt=4000) < 0.8 * LARGE_TARGET.step


def test_prefill_time_is_excluded_from_round_overhead() -> None:
    """Otherwise, verifying more draft tokens and waiting for drafts would both seem to cost nothing by comparison."""
    home = HomeCluster(LARGE_TARGET).join("native", NATIVE, rtt=0.0, guest=False)
    session = home.open(40, prompt=4000)
    assert home.world.run(lambda: len(home.blocks[session]) == 2)
    assert home.leader.sessions[session].overhead < LARGE_TARGET.row

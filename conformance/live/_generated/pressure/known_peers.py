"""Other cases, run again with peers whose node ids the node has seen on earlier links."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from conformance.case import load
from conformance.live._kit.dimensions import register
from conformance.live._kit.harness import LiveHarness
from conformance.reach.pki import Identity
from dsdproto.registry import Role
from dsdproto.wire.messages import Limits

SMALL_LIMITS = Limits(max_payload=1 << 16, max_channels=1, heartbeat_ms=60_000)


async def _with_other_hello(t: LiveHarness, name: str, roles: tuple[Role, ...], hello: dict[str, Any]) -> Identity:
    """The earlier link had another role, no models, and the opposite choice of features."""
    other: dict[str, Any] = {} if "features" in hello else {"features": (), "limits": SMALL_LIMITS}
    role = Role.VOTER if Role.DRAFTER in roles else Role.DRAFTER
    earlier = await t.connect(role, name="earlier", identity=t.identity(name), **other)
    await earlier.alive("H-2")
    await earlier.hang_up()
    return earlier.identity


async def _of_lost_peer(t: LiveHarness, name: str, roles: tuple[Role, ...], hello: dict[str, Any]) -> Identity:
    """The case's latest peer in these roles returns, if it is gone."""
    peers = [peer for peer in t.peers if peer.hello.roles == roles]
    return peers[-1].identity if peers and peers[-1].ended else t.identity(name)


async def _rerun(t: LiveHarness, *, case_id: str, identities: Callable[..., Awaitable[Identity]]) -> None:
    t.new_identity = partial(identities, t)
    check: Any = next(case.check for case in load() if case.id == case_id) if case_id else LiveHarness.happy_path
    await check(t)


RERUNS = (  # Columns: role under test, the peers' past, the case (none: the happy path), the feature that it needs.
    *((role, _with_other_hello, "", "") for role in Role),
    (Role.LEADER, _with_other_hello, "leader/origin", "ORIGINS"),
    (Role.LEADER, _with_other_hello, "leader/origins", ""),
    (Role.LEADER, _with_other_hello, "leader/drafts-wider", "TREES"),
    (Role.LEADER, _with_other_hello, "leader/progress-forwarded", "PROGRESS"),
    (Role.VERIFIER, _with_other_hello, "verifier/tree", "TREES"),
    (Role.VERIFIER, _with_other_hello, "verifier-link/news-unagreed", ""),
    (Role.LEADER, _of_lost_peer, "leader/verifier-returns", ""),
)

for _role, _identities, _case_id, _feature in RERUNS:
    _is_lost = _identities is _of_lost_peer
    register(
        "reuse",
        _role,
        f"{_case_id.partition('/')[2] or 'session'}-{'same-node' if _is_lost else 'new-hello'}",
        f"{_case_id or 'A session'} with {'a lost peer that returns' if _is_lost else 'peers that had another HELLO'}",
        "L-4" if _is_lost else "C-8 C-9",
        partial(_rerun, case_id=_case_id, identities=_identities),
        needs=tuple(_feature.split()),
        since="draft-11",
    )

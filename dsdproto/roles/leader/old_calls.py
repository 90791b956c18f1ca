"""Compatibility wrappers with the signatures from before :attr:`Leader.out`, when effects went into a list argument.

They are exposed under the old module paths (:mod:`dsdproto.old_paths`), together with those modules' other names.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from inspect import signature
from types import FunctionType, ModuleType
from typing import Any

from dsdproto.effects import Effect, Key, LinkUp
from dsdproto.errors import LocalError
from dsdproto.policy.cost import CostModel
from dsdproto.policy.routing import Router
from dsdproto.roles.leader import _failover, _followers, _worker_selection, balance, commit, ending, state, workers
from dsdproto.roles.leader.config import LeaderConfig
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.session import Session, TargetInfo, VerifierHandle
from dsdproto.roles.leader.state import LeaderState
from dsdproto.wire.messages import Capacity, Contract, Hello

MOVED_TO = {balance: state, commit: ending, _followers: _failover, workers: ending}
"""For each module, the module to which some of its names have moved."""


def offered(module: ModuleType) -> dict[str, Any]:
    """Return the names that a module exposes under its old path."""
    found = {**vars(MOVED_TO.get(module, module)), **vars(module)}
    found = {name: value for name, value in found.items() if not name.startswith("__")}
    changed = {function.__name__: function for function in CHANGED.get(module, ())}
    return {name: with_list(value) if _emits_effects(value) else value for name, value in found.items()} | changed


def _emits_effects(value: Any) -> bool:
    """Return whether ``value`` is a function that appends its effects to ``leader.out``."""
    return isinstance(value, FunctionType) and next(iter(signature(value).parameters), "") == "leader"


def with_list(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``function`` so that its effects go into its list argument, or are returned if there is none."""

    def call(*args: Any, effects: list[Effect] | None = None, **kwargs: Any) -> Any:
        if "leader" not in kwargs and not (args and isinstance(args[0], LeaderState)):
            args = (_leader({}), *args)  # Some old signatures had no leader argument.
        out = (kwargs["leader"] if "leader" in kwargs else args[0]).out
        effects = next((each for each in args if isinstance(each, list)), effects)
        before = len(out)
        result = function(*[each for each in args if not isinstance(each, list)], **kwargs)
        emitted, out[before:] = out[before:], []
        if effects is None:
            return emitted or result
        effects += emitted
        return result

    call.__name__, call.__doc__ = function.__name__, function.__doc__
    return call


def choose_verifier(
    session: Session,
    peers: Mapping[int, LinkUp],
    sessions: Iterable[Session],
    router: Router,
    costs: Mapping[int, CostModel],
    any_profile: bool = False,
    capacities: Mapping[int, Capacity] | None = None,
) -> tuple[int, TargetInfo]:
    """See :func:`dsdproto.roles.leader._worker_selection.choose_verifier`."""
    leader = _leader(peers, LeaderConfig(router=router))
    for each in sessions:
        if each.verifier is not None and each.verifier.key[0] in peers:
            leader.links[each.verifier.key[0]].served[each.id] = each
    for link, neighbour in leader.links.items():
        neighbour.cost, neighbour.load = costs.get(link), (capacities or {}).get(link)
    return _worker_selection.choose_verifier(leader, session, any_profile)


def sources_of(session: Session, peers: Mapping[int, LinkUp], link: int) -> bytes | None:
    """See :func:`dsdproto.roles.leader._worker_selection.sources_of`."""
    return _worker_selection.sources_of(session, _leader(peers).links, link)


def form_group(
    peers: Mapping[int, LinkUp], met: Mapping[bytes, Hello], size: int, contract: Contract | None = None
) -> tuple[bytes, ...]:
    """See :func:`dsdproto.roles.leader.commit.form_group`."""
    return commit.form_group(_leader(peers).links, met, size, contract)


def lost_link(leader: LeaderState, session: Session, link: int, now: float) -> None:
    """Remove the session's followers on a lost link."""
    for key in [key for key in session.followers if key[0] == link]:
        _followers.gone(leader, session, session.followers[key], None, now)


def seat_of(leader: LeaderState, key: Key) -> tuple[Session, VerifierHandle] | None:
    """Return the session and follower on a channel, or None if it is not a follower's channel."""
    seat = leader.seats.get(key)
    return None if seat is None or key not in seat.session.followers else (seat.session, seat.session.followers[key])


CHANGED: dict[ModuleType, tuple[Callable[..., Any], ...]] = {
    _worker_selection: (choose_verifier, sources_of),
    commit: (form_group,),
    _followers: (lost_link, seat_of),
}
"""For each module, the functions whose parameters changed in other ways too, and so have their own wrapper here."""


def _leader(peers: Mapping[int, LinkUp], config: LeaderConfig | None = None) -> LeaderState:
    """Return a temporary leader state with these links, for old signatures that took no leader."""

    def open_channel(link: int) -> int:
        raise LocalError(
            f"cannot open a channel on link {link}: this leader is a temporary stand-in without network access"
        )

    links = {link: Peer(up) for link, up in peers.items()}
    return LeaderState(config or LeaderConfig(), open_channel, links=links)

"""What the machines of ``dsdp up`` tell each other, in their status documents, which are strangers' text."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Any, TypeVar

from dsdproto.registry import Role
from dsdproto.wire.messages import Hello
from reference_nodes.healing import Machine, Room, Span
from reference_nodes.up._wish import Wish

T = TypeVar("T")
ALL = (0, 0)
"""Stands for all layers: a machine with room for the whole model need not know how many it has."""
MOST_LAYERS = 1 << 16


@dataclass(frozen=True, slots=True)
class Facts:
    """Of one machine. The fields from ``holds`` to ``seconds`` are about the model of its wish, as in `Machine`."""

    wish: Wish | None = None
    follows: bool = False
    """it takes over the wishes of others"""
    layers: int = 1
    """of that model, as far as it knows"""
    holds: Span | None = None
    ready: bool = True
    room: Room | None = field(default_factory=Room)
    keeps: bool = False
    fixed: bool = True
    drafts: bool = False
    stored: bool = False
    seconds: float | None = 0.0
    """A node that does not measure itself counts as fast: nobody takes its work away."""
    busy: bool = False
    """an answer is under way there"""
    idle: Mapping[str, float] = field(default_factory=dict)
    """seconds since each target that it has loaded was last asked"""
    loading: str | None = None
    """a model that it loads for a request"""
    shelf: tuple[str, ...] = ()
    """models on its disk that it would load for a request"""
    refused: Mapping[str, str] = field(default_factory=dict)
    """why it could not load some of these"""
    api: str | None = None

    def machine(self, name: str, layers: int) -> Machine:
        holds = (0, layers) if self.holds == ALL else self.holds
        known = self.ready, self.room, self.keeps, self.fixed, self.drafts, self.stored, self.seconds
        return Machine(name, holds, *known)


def facts_in(document: Mapping[str, Any]) -> Facts | None:
    """None: the node is not one of ``dsdp up``, or says something else than is expected."""
    try:
        said = document["up"]["facts"]
        wish, room, holds, seconds = said["wish"], said["room"], said["holds"], said["seconds"]
        return Facts(
            wish=None if wish is None else Wish(_of(int, wish["stamp"]), _of(str, wish["model"])),
            layers=max(1, _count(said["layers"])),
            holds=None if holds is None else _span(holds),
            room=None if room is None else Room(_of(bool, room["whole"]), _count(room["head"]), _count(room["stage"])),
            seconds=None if seconds is None else _seconds(seconds),
            idle={name: _seconds(idle) for name, idle in said["idle"].items()},
            shelf=tuple(_of(str, name) for name in _of(list, said["shelf"])),
            refused={name: _of(str, why) for name, why in said["refused"].items()},
            loading=None if said["loading"] is None else _of(str, said["loading"]),
            api=None if said["api"] is None else _of(str, said["api"]),
            follows=_of(bool, said["follows"]),
            ready=_of(bool, said["ready"]),
            keeps=_of(bool, said["keeps"]),
            fixed=_of(bool, said["fixed"]),
            drafts=_of(bool, said["drafts"]),
            stored=_of(bool, said["stored"]),
            busy=_of(bool, said["busy"]),
        )
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError):
        return None


def shown(hello: Hello, document: Mapping[str, Any], model: str) -> Facts:
    """What any node holds of ``model``, by its offers. A head shows in its status document alone that it is one."""
    try:
        group = document["group"]
        if group["model"] == model:
            return Facts(layers=_count(group["layers"]), holds=_span(group["here"]))
    except (KeyError, TypeError, ValueError):
        pass
    for offer in hello.models:
        if offer.name == model and offer.role == Role.VERIFIER:
            return Facts(holds=ALL)
        if offer.name == model and offer.role == Role.STAGE and offer.layers is not None:
            return Facts(layers=offer.layers[1], holds=(offer.layers[0], offer.layers[1]))
    return Facts()


def asks_in(document: Mapping[str, Any]) -> list[str]:
    """Models that somebody waits for at that node."""
    asks = document.get("asks")
    return [name for name in asks if isinstance(name, str)] if isinstance(asks, list) else []


def loader_of(model: str, machines: Iterable[tuple[str, Facts]]) -> str | None:
    """Id of the machine that should load a model for a request; None: one is at it, or none has it on its disk.

    A machine that verifies already goes first, since it need not change its roles.
    """
    known = list(machines)
    if any(model in facts.idle or model == facts.loading for _, facts in known):
        return None
    able = [(not facts.idle, facts.seconds or inf, name) for name, facts in known if model in facts.shelf]
    return min(able)[-1] if able else None


def _of(kind: type[T], value: object) -> T:
    if type(value) is not kind:
        raise TypeError(value)
    assert isinstance(value, kind)
    return value


def _count(value: object) -> int:
    if not 0 <= (count := _of(int, value)) <= MOST_LAYERS:
        raise ValueError(value)
    return count


def _span(value: object) -> Span:
    first, last = map(_count, _of(list, value))
    if first >= last and (first, last) != ALL:
        raise ValueError(value)
    return first, last


def _seconds(value: object) -> float:
    if not isinstance(value, int | float) or not 0 <= float(value) < inf:
        raise ValueError(value)
    return float(value)

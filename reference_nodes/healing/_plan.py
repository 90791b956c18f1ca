"""What each machine should hold.

The plan prefers what is held already, and never depends on the order of the machines. So it stays the same while the
machines take their shares one by one, and no machine has to change twice.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from math import inf

from dsdproto.policy.splitting import gaps
from reference_nodes.healing._machines import Machine, Room, Span, answers, copies

FASTER, STILL_FASTER = 1.3, 1.1
"""How many times as fast as all others a machine must be to take the model, and to keep it. The gap between the two is
wider than the noise of a measurement."""
SLOWEST = 4.0
"""How many times as long as the best a verifier's forward may take: a slower one helps nobody who waits."""
QUORUM = 3
"""Machines from which on an answer can outlive one of them."""


class Reason(Enum):
    """Why a machine holds something."""

    OWN = "own"
    """it is there for that"""
    FASTER = "faster"
    IDLE = "idle"
    """it has no drafts to give, so it shares the load"""
    STANDS_IN = "stands in"
    """the model would not answer without it"""
    STANDS_BY = "stands by"
    """answers go on there when the other machine with the model dies"""


@dataclass(frozen=True, slots=True)
class Share:
    layers: Span
    reason: Reason


Plan = dict[str, Share]


def plan(machines: Iterable[Machine], layers: int) -> Plan:
    """By id, what the living ``machines`` should hold of a model of so many layers. The others hold nothing."""
    known, whole = sorted(machines, key=_rank), (0, layers)
    shares: Plan = {}
    for each in known:
        if each.holds is not None and (each.keeps or each.fixed):
            shares[each.id] = Share(each.holds, Reason.OWN)
        elif each.keeps and _room(each).whole:
            shares[each.id] = Share(whole, Reason.OWN)
    able = [each for each in known if each.id not in shares and not each.fixed and _room(each).whole]
    shares |= _helping(able, [each for each in known if each.id in shares and shares[each.id].layers == whole], whole)
    if not _copies(shares, layers):
        shares = _mended(shares, known, layers)
    if len(known) >= QUORUM:
        shares |= _standing_by([each for each in able if each.id not in shares], shares, layers)
    return shares


def preferred(machines: Iterable[Machine]) -> list[str]:
    """Ids of the machines whose verifiers a leader should ask, the best first. One that is much slower than the best
    is left out, and gets sessions only when no other can take them.
    """
    holders = [each for each in machines if each.holds is not None and not each.holds[0]]
    best = min((each.seconds for each in holders if each.seconds), default=inf)

    def order(each: Machine) -> tuple[float, bool, str]:
        # A machine that drafts is needed for that, and has to be clearly faster to be worth more as the verifier.
        own = each.keeps or each.fixed
        return (each.seconds or (0.0 if own else inf)) * (1.0 if own else STILL_FASTER), not own, each.id

    return [each.id for each in sorted(holders, key=order) if (each.seconds or 0.0) <= SLOWEST * best]


def survival(machines: Sequence[Machine], layers: int) -> list[str]:
    """Ids of the machines without which the others have not the model loaded."""
    return [one.id for one in machines if not answers((each for each in machines if each is not one), layers)]


def _rank(each: Machine) -> tuple[bool, bool, bool, float, str]:
    """Who is asked first: whoever has least to do for it."""
    return each.holds is None, not each.stored, not each.keeps, each.seconds or inf, each.id


def _room(each: Machine) -> Room:
    return each.room or Room()


def _copies(shares: Mapping[str, Share], layers: int) -> int:
    return copies([share.layers for share in shares.values()], layers)


def _helping(able: Sequence[Machine], holders: Sequence[Machine], whole: Span) -> Plan:
    """Those of ``able`` that make answers faster by holding the model beside its ``holders``."""
    shares: Plan = {}
    times = [each.seconds for each in holders if each.seconds is not None]
    best = min(times) if holders and len(times) == len(holders) else None

    def needs(each: Machine) -> float:
        return inf if each.seconds is None else each.seconds * (STILL_FASTER if each.holds == whole else FASTER)

    for each in sorted(able, key=lambda each: (needs(each), each.id)):
        holds = each.holds == whole
        if best is not None and each.seconds is not None and needs(each) < best:
            shares[each.id], best = Share(whole, Reason.FASTER), each.seconds
        elif not each.drafts and (holds or (best is not None and (each.seconds or inf) <= SLOWEST * best)):
            shares[each.id] = Share(whole, Reason.IDLE)
        elif holds and holders and (best is None or each.seconds is None):
            shares[each.id] = Share(whole, Reason.STANDS_BY)  # Nothing is given back before it is known not to help.
    return shares


def _standing_by(able: Sequence[Machine], shares: Plan, layers: int) -> Plan:
    """A second copy of the model. Who has it keeps it when a faster machine comes, which may be gone again soon."""
    lasting = {name: share for name, share in shares.items() if share.reason is not Reason.FASTER}
    for each in able:
        if _copies(lasting if each.holds == (0, layers) else shares, layers) < 2:
            return {each.id: Share((0, layers), Reason.STANDS_BY)}
    return {}


def _mended(own: Plan, known: Sequence[Machine], layers: int) -> Plan:
    """``own`` lacks layers. The first of these that helps: what others hold already, the whole model on one machine,
    the missing layers on idle machines, and a new cut of all. If none does, everything stays where it is.
    """
    free = [each for each in known if not each.fixed]
    held = {each.id: Share(each.holds, Reason.STANDS_IN) for each in free if each.holds is not None} | own
    idle = [each for each in free if each.id not in held]
    fixed = {each.id: own[each.id] for each in known if each.fixed and each.id in own}
    able = [each for each in free if _room(each).whole]
    tries = [held, *(held | {each.id: Share((0, layers), Reason.STANDS_IN)} for each in able[:1])]
    tries += _filled(held, idle, layers)
    tries += [own | shares for shares in _filled(fixed, free, layers)]
    shares = next((shares for shares in tries if _copies(shares, layers)), None)
    if shares is None:
        return held
    # Whoever can draft is the first to be let off.
    for each in sorted(free[::-1], key=lambda each: not each.drafts):
        rest = {name: share for name, share in shares.items() if name != each.id}
        if each.id not in own and _copies(rest, layers):
            shares = rest
    return shares


def _filled(shares: Plan, idle: Sequence[Machine], layers: int) -> list[Plan]:
    """Ways in which ``idle`` machines take what ``shares`` lack: behind the head that there is, then with each of them
    as the head. The largest go first, since each stage costs a round trip.
    """
    idle = sorted(idle, key=lambda each: (-_room(each).stage, each.id))
    longest = max((share.layers[1] for share in shares.values() if not share.layers[0]), default=0)
    ways = [_with_stages(shares, longest, idle, layers)] if longest else []
    for head in sorted(idle, key=lambda each: not each.keeps):
        if (last := min(_room(head).head, layers - 1)) > longest:
            first = {head.id: Share((0, last), Reason.STANDS_IN)}
            ways.append(_with_stages(shares | first, last, [each for each in idle if each is not head], layers))
    return ways


def _with_stages(shares: Plan, behind: int, idle: Sequence[Machine], layers: int) -> Plan:
    shares = dict(shares)
    for each in idle:
        missing = gaps(behind, layers, [share.layers for share in shares.values() if share.layers[0]])
        if missing and _room(each).stage:
            first = missing[0][0]
            shares[each.id] = Share((first, min(first + _room(each).stage, missing[-1][1])), Reason.STANDS_IN)
    return shares

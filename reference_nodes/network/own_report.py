"""Compose a node's PEER_REPORT, the message that tells its peers what they need for discovery and model placement."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import zip_longest

from dsdproto._durations import wire_us
from dsdproto.node import RoleMachine
from dsdproto.registry import MAX_NEIGHBOURS, Role
from dsdproto.roles.head import Head
from dsdproto.roles.leader import Leader
from dsdproto.wire import messages as m
from reference_nodes.network.link import Link


def own_report(
    address: str | None,
    links: Sequence[Link],
    wanted: Iterable[str],
    verifiers: Iterable[RoleMachine],
    leader: RoleMachine | None,
    member: m.NodeReport | None,
    endpoints: tuple[m.Endpoint, ...] = (),
) -> m.PeerReport:
    """Return the report of a node that listens at ``address``, cut to the bounds of its fields.

    :param wanted: models that a local client is waiting for.
    :param verifiers: the state machines of its verifiers; ``leader`` is that of its leader role.
    :param member: its placement state, if it runs under ``dsdp up``.
    """
    by_link = [[m.Neighbour(node_id=link.peer_id, address=each) for each in link.listens] for link in links]
    # Links take turns, so that the limit drops further addresses before it drops a peer.
    neighbours = [each for turn in zip_longest(*by_link) for each in turn if each]
    own = address if len((address or "").encode()) <= 64 else None
    return m.PeerReport(
        addresses=m.Addresses(own=own, neighbours=tuple(neighbours[:MAX_NEIGHBOURS]), endpoints=endpoints),
        wanted=tuple(m.ModelName(name=name) for name in dict.fromkeys(wanted))[: m.MAX_MODELS],
        head=head_report(verifiers),
        node=member,
        load=_load(leader, links) if isinstance(leader, Leader) else None,
    )


def head_report(verifiers: Iterable[RoleMachine]) -> m.HeadReport | None:
    """Return the report on the split model of which one of the verifiers holds a part, if any."""
    head = next((each for each in verifiers if isinstance(each, Head)), None)
    if head is None or (own := head.group.config.own).layers is None:
        return None
    group = head.group
    layers = group.config.layers
    # The layer ranges on other machines, flattened into pairs of bounds.
    others = tuple(min(layer, layers) for span in group.elsewhere[:MAX_NEIGHBOURS] for layer in span)
    (first, end), complete = own.layers, int(head.is_complete)
    last = 1 if first else None
    return m.HeadReport(model=own.name, layers=layers, own=end - first, complete=complete, others=others, last=last)


def _load(leader: Leader, links: Sequence[Link]) -> m.LeaderLoad:
    """Summarize the linked draft models, the highest contention and the best-measured verifier's pass times."""
    offers = [offer for link in links if link.peer for offer in link.peer.models if offer.role == Role.DRAFTER]
    costs = [each.cost for each in leader.links.values() if each.pace is not None and each.cost is not None]
    timings = max((cost.seen for cost in costs), key=len, default={})
    seconds = {rows: total / weight for rows, (weight, total) in timings.items() if weight}
    return leader_load([offer.name for offer in offers], max((cost.crowd for cost in costs), default=0.0), seconds)


def leader_load(drafters: Iterable[str], contention: float, seconds: dict[int, float]) -> m.LeaderLoad:
    """Build a LeaderLoad from draft model names, the verifier's contention and forward pass seconds by row count.

    ``contention`` is the fraction of the verifier, 0 to 1, that other sessions use.
    """
    return m.LeaderLoad(
        drafters=tuple(m.ModelName(name=name) for name in dict.fromkeys(drafters))[: m.MAX_MODELS],
        crowd=round(100 * min(contention, 1.0)),
        forward_us=tuple(wire_us(seconds.get(rows, 0.0)) for rows in range(1, 17)),
    )

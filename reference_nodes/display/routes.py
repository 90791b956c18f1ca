"""Name the routes between machines, from the ``route`` of each link in their status documents."""

from __future__ import annotations

from collections.abc import Sequence

from reference_nodes.cluster.status_view import StatusView, names_in, short

MEDIA = {"wired": "cable", "wireless": "Wi-Fi", "tunnel": "VPN"}


def route_text(route: StatusView) -> str:
    """Return a description such as "cable (eth0, 2.5 Gbit/s)". It is empty for a local or unknown route."""
    medium = MEDIA.get(route["medium"].text)
    if medium is None:
        return route["interface"].text
    mbps = route["mbps"].number
    speed = f"{mbps / 1000:g} Gbit/s" if mbps >= 1000 else f"{mbps:g} Mbit/s" if mbps else ""
    details = ", ".join(filter(None, (route["interface"].text, speed)))
    return f"{medium} ({details})" if details else medium


def route_lines(documents: Sequence[StatusView]) -> list[str]:
    """Return a sentence for each route from a leader or verifier. Only these carry a response, and no pair repeats."""
    names = names_in(*documents)
    seen = set()
    peers: dict[tuple[str, str], list[str]] = {}
    for document in (each for each in documents if each["leader"] or each["verifier"]):
        node = document["node"].text
        for link in document["links"]:
            peer = link["node"].text
            route = route_text(link["route"])
            if route and link["roles"].value != ["client"] and (peer, node) not in seen:
                seen.add((node, peer))
                peers.setdefault((names.get(node, short(node)), route), []).append(names.get(peer, short(peer)))
    return [f"Link from {name} to {', '.join(sorted(some))}: {route}." for (name, route), some in peers.items()]

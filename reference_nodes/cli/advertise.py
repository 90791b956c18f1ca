"""Help other machines reach this one: the ``--advertise`` option, and hints about unused VPN interfaces."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from reference_nodes.addresses import DNS_PREFIX, address_text, into_token, peer_address, split_prefix
from reference_nodes.display.progress import say

if TYPE_CHECKING:
    from reference_nodes.network.interfaces import Interface

_IN_TOKEN = re.compile(r"(\[[0-9A-Fa-f:.]+\]|(wss?/)?[A-Za-z0-9._-]{1,200}):\d+")


def add_advertise(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--advertise",
        action="append",
        default=[],
        type=_advertisable,
        metavar="HOST[:PORT]",
        help="external address of this node to put in join tokens, such as a cloud machine's public IP, or wss://HOST "
        "behind a proxy; may be repeated (default: its local addresses)",
    )


def _advertisable(text: str) -> str:
    found = _parse_host_port(text, 1)
    if (
        found is None
        or split_prefix(found[0])[0] == DNS_PREFIX
        or not _IN_TOKEN.fullmatch(into_token(address_text(*found)))
    ):
        raise argparse.ArgumentTypeError(f"{text!r} is not an address; use HOST, HOST:PORT, [IPV6]:PORT or wss://NAME")
    if found[0] in ("0.0.0.0", "::"):
        raise argparse.ArgumentTypeError(f"{text!r} is a wildcard address; joining machines need one they can dial")
    return text


def _parse_host_port(text: str, port: int) -> tuple[str, int] | None:
    bare = text.count(":") > 1 and not text.startswith(("[", DNS_PREFIX)) and "/" not in text
    return peer_address(f"[{text}]:{port}") if bare else peer_address(text) or peer_address(f"{text}:{port}")


def advertised(given: Iterable[str], port: int) -> tuple[str, ...]:
    """Return the values of ``--advertise`` as addresses, with ``port`` as the default port."""
    return tuple(address_text(*place) for text in given if (place := _parse_host_port(text, port)))


def unused_vpns(hosts: Sequence[str]) -> list[tuple[Interface, list[Interface]]]:
    """Return each VPN interface that has none of ``hosts``, paired with the interfaces that have one."""
    from reference_nodes.network.interfaces import list_interfaces

    present = [item for item in list_interfaces() if item.addresses and not item.loopback]
    used = [item for item in present if set(item.addresses) & set(hosts)]
    return [(item, used) for item in present if item.skip.startswith("tunnel") and item not in used]


def print_vpn_hint(vpn: Interface, command: str) -> None:
    say(f"note: machines in the VPN of {vpn.name} ({vpn.addresses[0]}) cannot reach this one. To allow it: {command}")

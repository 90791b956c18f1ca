"""Why no peer is visible: each step from a peer's cable to its HELLO, tried one by one (``dsdp doctor``).

The steps are independent: a broken one does not hide what the later ones would have found. Nothing here
changes anything, on this machine or on others; a probed peer sees a connection that ends after its HELLO.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path

import trio

from dsdproto.errors import NodeError, PeerError
from dsdproto.identity import short_node_id
from dsdproto.registry import VERSION, Role
from dsdproto.wire.codec import decode_message
from dsdproto.wire.frames import FrameDecoder
from dsdproto.wire.messages import Error, Hello
from dsdpsystem._network import firewall_hint, permission_hint
from reference_nodes.cli.known_nodes import probe_addresses
from reference_nodes.network import tls
from reference_nodes.network.connect_errors import ConnectError, explain
from reference_nodes.network.discovery import (
    Found,
    Ignored,
    Lost,
    MulticastUnavailable,
    PeerAddress,
    announce,
    browse,
    open_multicast,
)
from reference_nodes.network.interfaces import (
    Interface,
    InterfaceError,
    choose_interfaces,
    is_loopback,
    list_interfaces,
)
from reference_nodes.network.known_addresses import local_addresses_and_interfaces as known_here
from reference_nodes.network.txt import Description
from reference_nodes.trust import NodeIdentity, TrustError, load_identity
from reference_nodes.trust.identity import how_to_renew

LISTEN_SECONDS = 3.0
PROBE_SECONDS = 5.0
MAX_PROBES = 16
SELF_TEST_PORT = 9
"""The port in the announcement of the self-test.

Nothing listens there, and nobody of another cluster dials it.
"""


class Severity(StrEnum):
    OK = "ok"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


@dataclass(frozen=True)
class Finding:
    """One thing that was looked at."""

    code: str
    """stable name of the outcome, for ``--json``"""
    severity: Severity
    text: str
    advice: str = ""
    """what to do; empty where nothing needs doing"""


BY_ADDRESS = Finding(
    "peers-by-address",
    Severity.INFO,
    "no other node announces itself here. That is fine: the other nodes respond at their saved addresses.",
)

Ask = Callable[[str, int], Awaitable[list[Finding]]]
"""(host, port) of a node that answers, to what it says is wrong."""


async def diagnose(
    base: Path,
    name: str,
    *,
    interfaces: Sequence[str] = (),
    peers: Sequence[tuple[str, int]] = (),
    seconds: float = LISTEN_SECONDS,
    ask: Ask | None = None,
) -> list[Finding]:
    """Everything in turn: identity, interfaces, multicast, who announces itself, who answers, and what they say.

    :param base: see :func:`reference_nodes.paths.home`; ``name``: the node's identity there.
    :param interfaces: as for :func:`reference_nodes.network.interfaces.choose_interfaces`.
    :param peers: (host, port) of nodes that should be reachable, whether announced or not.
    :param seconds: how long to listen, for the self-test and for peers each.
    :param ask: gives the notices of a node that answers.
    """
    identity, findings = check_identity(base, name)
    known, kept = known_here(identity) if identity is not None else ((), ())
    chosen, more = check_interfaces(interfaces or kept)
    findings += more
    for interface in chosen:
        findings.append(await check_multicast(interface, seconds=seconds))
    found: list[PeerAddress] = []
    answered: dict[bytes, tuple[str, int]] = {}
    if identity is not None and chosen:
        async with probe_addresses(() if peers else known, identity) as answered:
            found, more = await check_announcements(identity, chosen, seconds=seconds)
        by_address = answered.keys() - {identity.node_id}
        findings += [BY_ADDRESS if by_address and item.code == "no-peer" else item for item in more]
    if identity is not None:
        targets = [(host, port, None) for host, port in peers]
        targets += [(*at, node) for node, at in answered.items() if all(peer.node_id != node for peer in found)]
        targets += [(host, peer.port, peer.node_id) for peer in found[:MAX_PROBES] for host in peer.addresses]
        own = set()
        probed = await _probe_all(targets, identity)
        reached = {target[1:] for target in targets if target[2] and probed[target].code == "peer-reachable"}
        for host, port, expected in targets:
            finding = probed[host, port, expected]
            if finding.severity is Severity.ERROR and (port, expected) in reached:
                finding = replace(finding, severity=Severity.WARNING, advice="The node answers at another address.")
            findings.append(finding)
            if finding.code != "peer-reachable":
                continue
            if expected == identity.node_id:
                own.add(port)
            if ask is not None:
                findings += [item for item in await ask(host, port) if item not in findings]
        if len(own) > 1:
            findings.append(_double(identity, own))
        findings[:1] = check_identity(base, name)[1]  # A peer may just have said that this machine is revoked.
    return findings


_Target = tuple[str, int, bytes | None]
"""Host, port and the expected node ID."""


async def _probe_all(targets: Sequence[_Target], identity: NodeIdentity) -> dict[_Target, Finding]:
    findings = {}
    limiter = trio.CapacityLimiter(8)  # Anybody can announce addresses (clause SEC-2).

    async def run(host: str, port: int, expected: bytes | None) -> None:
        async with limiter:
            findings[host, port, expected] = await probe(host, port, identity, expected=expected)

    async with trio.open_nursery() as nursery:
        for target in targets:
            nursery.start_soon(run, *target)
    return findings


def _double(identity: NodeIdentity, ports: set[int]) -> Finding:
    return Finding(
        "double-identity",
        Severity.ERROR,
        f"several nodes run as {identity.name} (at ports {', '.join(map(str, sorted(ports)))}); nodes that share "
        "an identity never connect to each other.",
        "Stop all but one. Start the others with `dsdp up TOKEN --name NEW`, or give one node all of their --roles.",
    )


def check_identity(base: Path, name: str) -> tuple[NodeIdentity | None, list[Finding]]:
    """Whether this machine has an identity that others will accept today.

    None if it cannot be used at all.
    """
    try:
        identity = load_identity(base, name, check=False)
    except NodeError as fault:
        return None, [_from_error(fault)]
    try:
        identity.check_membership()
        identity.check_validity()
    except TrustError as fault:
        return None, [_from_error(fault)]
    text = f"node {short_node_id(identity.node_id)} of cluster {identity.cluster_id.hex()[:8]}"
    until = f"certificate valid until {identity.expires:%Y-%m-%d}"
    if identity.expires_soon() and not identity.in_fleet:
        advice = how_to_renew(name)
        return identity, [Finding("certificate-expires-soon", Severity.WARNING, f"{text}: {until}.", advice)]
    return identity, [Finding("identity", Severity.OK, f"{text}, {until}.")]


def check_interfaces(
    wanted: Sequence[str] = (), available: Sequence[Interface] | None = None
) -> tuple[list[Interface], list[Finding]]:
    """Which interfaces a node would use here, and why not the others."""
    available = list_interfaces() if available is None else available
    try:
        chosen = choose_interfaces(wanted, available)
    except InterfaceError as fault:
        return [], [_from_error(fault, "no-interface")]
    names = {item.name for item in chosen}
    findings = []
    for item in chosen:
        addresses = ", ".join(item.addresses) or "no address that peers could use"
        if item.loopback:
            findings.append(
                Finding(
                    "loopback-only",
                    Severity.INFO if wanted else Severity.WARNING,
                    f"{item.name} ({addresses}) reaches nodes on this machine only.",
                    "" if wanted else "Connect a network, or name its interface with --interface.",
                )
            )
        else:
            findings.append(Finding("interface", Severity.OK, f"using {item.name} ({addresses})."))
    for item in available:
        if item.name not in names and not item.loopback:
            reason = item.skip or "other interfaces were selected"
            findings.append(
                Finding(
                    "interface-skipped",
                    Severity.INFO,
                    f"not using {item.name} ({', '.join(item.addresses)}): {reason}.",
                    f"If peers are there: --interface {item.name}",
                )
            )
    return chosen, findings


async def check_multicast(interface: Interface, *, seconds: float = LISTEN_SECONDS) -> Finding:
    """Announce something on ``interface`` and listen for it there.

    Success shows that this machine sends and receives multicast on it, not that the network carries it to
    others.
    """
    cluster = secrets.token_bytes(16)
    probe_ = Description(secrets.token_bytes(32), secrets.token_bytes(8), cluster, (Role.CLIENT,))
    try:
        with trio.move_on_after(seconds):
            async with (
                open_multicast([interface]) as sender,
                open_multicast([interface]) as receiver,
                browse(receiver, cluster) as events,
                announce(sender, probe_, SELF_TEST_PORT, label="doctor"),
            ):
                async for event in events:
                    if isinstance(event, Found) and event.peer.instance == probe_.instance:
                        return Finding(
                            "multicast",
                            Severity.OK,
                            f"multicast DNS works on {interface.name}: this machine receives its own packets.",
                        )
    except MulticastUnavailable as fault:
        return _from_error(fault)
    return Finding(
        "multicast-silent",
        Severity.ERROR,
        f"this machine did not receive its own multicast DNS packets on {interface.name} within {seconds:g} s.",
        f"{firewall_hint()} Or skip discovery: --peer HOST:PORT.{permission_hint()}",
    )


async def check_announcements(
    identity: NodeIdentity, interfaces: Sequence[Interface], *, seconds: float = LISTEN_SECONDS
) -> tuple[list[PeerAddress], list[Finding]]:
    """Who announces itself as a DSDP node: those of our cluster, and the reasons why others do not count."""
    found: dict[str, PeerAddress] = {}
    ignored: dict[str, Ignored] = {}
    try:
        with trio.move_on_after(seconds):
            async with (
                open_multicast(interfaces) as multicast,
                browse(multicast, identity.cluster_id, report_ignored=True) as events,
            ):
                async for event in events:
                    match event:
                        case Found(peer):
                            found[peer.service] = peer
                        case Lost(peer):
                            found.pop(peer.service, None)
                        case Ignored(service):
                            ignored[service] = event
    except MulticastUnavailable as fault:
        return [], [_from_error(fault)]
    findings = [
        Finding(
            "peer-announced",
            Severity.OK,
            f"{short_node_id(peer.node_id)} announces itself at {', '.join(peer.addresses)} port {peer.port}"
            + (" (this node itself)." if peer.node_id == identity.node_id else "."),
        )
        for peer in found.values()
    ]
    if any(peer.node_id == identity.node_id and all(map(is_loopback, peer.addresses)) for peer in found.values()):
        findings.append(
            Finding(
                "serves-loopback-only",
                Severity.WARNING,
                "this machine's node listens on loopback only: no other machine can reach it.",
                "Start it without --host, or with the --interface that reaches the other machines.",
            )
        )
    advice = {
        "other-cluster": "To use it, run `dsdp up TOKEN` there, with a token from this cluster's first machine.",
        "other-version": "Upgrade the older of the two.",
        "malformed": "Another program uses the service type _dsdp._tcp, or that node's software is faulty.",
    }
    findings += [Finding(item.code, Severity.WARNING, f"{item.text}.", advice[item.code]) for item in ignored.values()]
    if not any(peer.node_id != identity.node_id for peer in found.values()):
        findings.append(
            Finding(
                "no-peer",
                Severity.WARNING,
                f"no other node of this cluster announced itself within {seconds:g} s.",
                "Is `dsdp up` running there? If the self-test above passed, check the network in between: "
                "guest networks and many Wi-Fi access points isolate their clients or drop multicast, "
                f"and routers and VPNs do not forward it. {firewall_hint()} Or skip discovery: --peer HOST:PORT."
                f"{permission_hint()}",
            )
        )
    return list(found.values()), findings


async def probe(
    host: str, port: int, identity: NodeIdentity, *, expected: bytes | None = None, timeout: float = PROBE_SECONDS
) -> Finding:
    """Connect to one address as a node would, and read the HELLO.

    ``timeout`` in seconds, for each of the two.
    """
    where = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    try:
        stream = await tls.connect(host, port, identity, timeout=timeout, expected=expected)
    except (ConnectError, TrustError) as fault:
        return _from_error(fault)
    try:
        with trio.fail_after(timeout):
            first = await _first_message(stream)
    except trio.TooSlowError:
        text = f"{where} finished the TLS handshake, but sent no HELLO within {timeout:g} s."
        return Finding("no-hello", Severity.ERROR, text, "That node is overloaded or stopped; see its log.")
    except PeerError as fault:
        return Finding("not-dsdp", Severity.ERROR, f"{where} does not send valid DSDP: {fault}.", "Upgrade that node.")
    except (trio.BrokenResourceError, trio.ClosedResourceError) as fault:
        return _from_error(explain(where, fault))
    finally:
        await trio.aclose_forcefully(stream)
    if identity.trust_store.is_revoked(tls.peer_certificate(stream)):
        return Finding("peer-revoked", Severity.WARNING, f"the node at {where} is revoked, but still running.")
    return _judge(where, first, tls.peer_node_id(stream))


def _judge(where: str, first: object, node_id: bytes) -> Finding:
    if isinstance(first, Error):
        return Finding("peer-error", Severity.ERROR, f"{where} refused: {first.text} (clause {first.clause}).")
    if not isinstance(first, Hello):
        text = f"{where} began with {type(first).__name__} instead of HELLO."
        return Finding("not-dsdp", Severity.ERROR, text, "Upgrade that node.")
    if not first.version_min <= VERSION <= first.version_max:
        text = f"{where} speaks DSDP versions {first.version_min} to {first.version_max}; this node speaks {VERSION}."
        return Finding("other-version", Severity.ERROR, text, "Upgrade the older of the two.")
    if first.node_id != node_id:
        text = f"{where} calls itself {short_node_id(first.node_id)} but has the key of {short_node_id(node_id)}."
        return Finding("wrong-node", Severity.ERROR, text, "Do not trust that node until this is understood.")
    roles = ", ".join(Role(role).name.lower() for role in first.roles if role in set(Role)) or "no role"
    return Finding("peer-reachable", Severity.OK, f"{where} is {short_node_id(node_id)} ({roles}), {first.agent}.")


async def _first_message(stream: tls.Stream) -> object:
    decoder = FrameDecoder()
    while data := await stream.receive_some(1 << 14):
        for frame in decoder.feed(bytes(data)):
            message = decode_message(frame)
            if message is not None:
                return message
    raise trio.BrokenResourceError  # the end of the stream in good order, but too early


def _from_error(fault: NodeError, code: str = "") -> Finding:
    return Finding(code or fault.code, Severity.ERROR, fault.text, fault.advice)

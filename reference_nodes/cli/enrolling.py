"""Join a cluster automatically with the token in ``$DSDP_TOKEN``, for unattended machines.

A whole fleet of machines can join with one reusable token. They get short-lived certificates from the cluster's first
machine, which holds the certificate authority.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path

import trio

from dsdproto._durations import backoff
from dsdproto.identity import JoinToken
from reference_nodes.addresses import address_text
from reference_nodes.cli.options import client_name, home_of, invalid_identities
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.progress import say
from reference_nodes.joining.join import JoinBroken, JoinError, JoinUnreachable, join, places_in
from reference_nodes.lifecycle.renewal import authority_of, recover
from reference_nodes.network.discovery import MulticastUnavailable
from reference_nodes.network.interfaces import InterfaceError
from reference_nodes.trust import NodeIdentity, TrustError, load_identity
from reference_nodes.trust.home import is_invalid

TEMPORARY_ERRORS = (JoinUnreachable, JoinBroken, InterfaceError, MulticastUnavailable, OSError)
RETRY_BACKOFF_S = (0.5, 5.0)
"""Initial and maximum seconds between attempts to join."""


def token_in_environment() -> str | None:
    """Return ``$DSDP_TOKEN``, if set. Unlike a command line, the environment is hidden from other users."""
    return os.environ.get("DSDP_TOKEN", "").strip() or None


def recover_identities(args: argparse.Namespace, *, wait: bool = False) -> None:
    """Renew the certificates that a command is about to use, if they are invalid.

    :param wait: retry the node's own until the first machine renews or refuses it. Machines start in any order.
    """
    interfaces = args.interface or ([args.host] if getattr(args, "host", None) else [])
    mdns = not getattr(args, "no_mdns", False)
    for name in invalid_identities(args):
        home, failures = home_of(args), 0
        retries = wait and name == client_name(args) and not token_in_environment()
        while is_invalid(home, name):
            error = run_trio(recover, home, name, args.peer, interfaces, mdns)
            if not (retries and isinstance(error, TEMPORARY_ERRORS)):
                break
            failures += 1
            if failures == 1:
                say("waiting for the first machine, which has to renew this machine's certificate")
            run_trio(trio.sleep, backoff(failures))


def valid_identity(home: Path, name: str, token: str) -> NodeIdentity | None:
    """Return the named identity if it is valid and in the token's cluster, or else None. Raises IdentityError."""
    cluster = JoinToken.parse(token).cluster
    try:
        identity = load_identity(home, name)
    except TrustError:
        return None
    return identity if identity.cluster_id == cluster else None


async def enrol(home: Path, name: str, token: str) -> NodeIdentity:
    """Join the token's cluster and return the identity.

    A machine without a valid certificate retries until the first machine is reachable, because a fleet's machines
    start in any order. A machine with a valid certificate tries at most once.

    Raises what :func:`~reference_nodes.joining.join.join` raises.
    """
    known, failures, last_error = valid_identity(home, name, token), 0, ""
    if known is not None and (not known.in_fleet or authority_of(known) is not None):
        return known
    while True:
        try:
            return await join(token, home, name)
        except JoinError as error:
            if known is not None:
                return known
            if not isinstance(error, JoinUnreachable | JoinBroken):
                raise
            if error.text != last_error:
                say(f"waiting to join: {(last_error := error.text)}")
        failures += 1
        await trio.sleep(backoff(failures, *RETRY_BACKOFF_S))


def fleet_peers(identity: NodeIdentity, token: str | None) -> tuple[str, ...]:
    """Return the peer addresses in a fleet token. Unlike other tokens, it holds the node's main port."""
    if token is None or not identity.in_fleet:
        return ()
    return tuple(address_text(*place) for place in places_in(JoinToken.parse(token)))

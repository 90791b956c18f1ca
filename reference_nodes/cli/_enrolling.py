"""A token in the environment: machines that nobody attends join with it by themselves."""

from __future__ import annotations

import os
from pathlib import Path

import trio

from dsdproto.identity import JoinToken
from reference_nodes.addresses import address_text
from reference_nodes.cli.output import say
from reference_nodes.joining.join import JoinBroken, JoinError, JoinUnreachable, join, places_in
from reference_nodes.renewal import authority_of
from reference_nodes.trust import NodeIdentity, TrustError, load_identity

AGAIN = (0.5, 5.0)
"""Seconds until the first machine is tried again: at first, and at most."""


def token_in_environment() -> str | None:
    """Unlike a command line, the environment is not shown to other users."""
    return os.environ.get("DSDP_TOKEN", "").strip() or None


def good_identity(home: Path, name: str, token: str) -> NodeIdentity | None:
    """That of this name, if it is of the token's cluster and its certificate holds. Raises IdentityError."""
    cluster = JoinToken.parse(token).cluster
    try:
        identity = load_identity(home, name)
    except TrustError:
        return None
    return identity if identity.cluster_id == cluster else None


async def enrol(home: Path, name: str, token: str) -> NodeIdentity:
    """Join. A machine that has no good certificate waits for the first machine as long as that takes, since those of a
    fleet start in any order; another one tries once.

    Raises what :func:`~reference_nodes.joining.join.join` raises.
    """
    known, pause, said = good_identity(home, name, token), AGAIN[0], ""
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
            if error.text != said:
                say(f"waiting to join: {(said := error.text)}")
        await trio.sleep(pause)
        pause = min(2 * pause, AGAIN[1])


def fleet_peers(identity: NodeIdentity, token: str | None) -> tuple[str, ...]:
    """The token of a fleet names a node's own port."""
    if token is None or not identity.in_fleet:
        return ()
    return tuple(address_text(*place) for place in places_in(JoinToken.parse(token)))

"""Serve join requests on a node's own port, using the tokens stored with the cluster's CA (spec/fleets.md)."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from dsdproto.identity import JoinToken
from dsdproto.wire.messages import Join, Joined
from reference_nodes.addresses import into_token
from reference_nodes.joining.join_service import MAX_WRONG, UNKNOWN, Admitted, OfferEnded, answer_join, redeem, refusal
from reference_nodes.joining.recovery import NO_SECRET_ID, answer_recovery
from reference_nodes.network.gate import Arrival
from reference_nodes.trust.authority import Cluster
from reference_nodes.trust.certificates import TrustError
from reference_nodes.trust.limits import Roles
from reference_nodes.trust.tokens import StoredToken, TokenPolicy, load_token, new_token, store_token, token_id

log = logging.getLogger("dsdp.join")

POLL_INTERVAL_S = 0.25
"""Seconds between checks for whether a machine has joined."""
NEW_TOKEN_ADVICE = "Create a new token with `dsdp token`."


class JoinHandler:
    """Validates join requests against the stored tokens. :meth:`decide` needs no socket."""

    def __init__(self, cluster: Cluster, clock: Callable[[], float] = time.time) -> None:
        self._cluster, self._clock = cluster, clock
        self._wrong: dict[Path, int] = {}
        """number of wrong secrets per single-use token, keyed by the token's directory"""

    async def converse(self, arrival: Arrival) -> None:
        """Handle one join connection to completion. Raises NodeError if the peer was not admitted."""
        await answer_join(arrival, self._cluster, self.decide)

    def decide(self, request: Join, address: str = "") -> Joined:
        """Admit the joining node, or raise PeerError(JOIN_REFUSED) with the clause and a message for it."""
        if request.certificate is not None and request.secret_id == NO_SECRET_ID:
            return answer_recovery(self._cluster, request)
        try:
            token = load_token(self._cluster, token_id(request.secret_id))
            if token is None or token.abandoned:
                raise refusal("J-4", UNKNOWN)
            return redeem(self._cluster, token, request, address, self._clock(), lambda: self._count_wrong(token))
        except (OSError, TrustError) as fault:
            log.warning("refusing a join request, because its stored token cannot be used: %s", fault)
            raise refusal(
                "J-4", "the machine that issued this join token cannot access its record of it; see its log"
            ) from None

    def _count_wrong(self, token: StoredToken) -> None:
        """Count a wrong secret, and invalidate a single-use token after too many."""
        if token.terms.machines is None:  # a single-use token
            self._wrong[token.directory] = self._wrong.get(token.directory, 0) + 1
            if self._wrong[token.directory] >= MAX_WRONG:
                token.void()
            self._wrong = {directory: count for directory, count in self._wrong.items() if directory.exists()}


async def invite(
    cluster: Cluster,
    addresses: Sequence[str],
    *,
    valid_for: float,
    on_token: Callable[[JoinToken], None],
    roles: Roles = None,
) -> Admitted:
    """Issue a single-use token and wait until a machine joins with it.

    Unlike in :func:`~reference_nodes.joining.join.offer`, the node that runs on this machine serves the join.

    :param addresses: the addresses at which other machines reach that node's port.

    Raises :class:`OfferEnded`, :class:`TrustError`, OSError.
    """
    token = new_token(cluster, [*map(into_token, addresses)], time.time() + valid_for)
    stored = store_token(cluster, token, TokenPolicy(roles), time.time())
    with stored.held(), trio.move_on_after(valid_for):
        on_token(token)
        while stored.directory.exists():
            for machine in stored.enrollments(time.time()):  # the records of machines that have joined with this token
                return Admitted(machine.name, machine.node_id, machine.certificate, machine.address)
            await trio.sleep(POLL_INTERVAL_S)
        raise OfferEnded(f"the token was invalidated after {MAX_WRONG} wrong secrets.", NEW_TOKEN_ADVICE)
    raise OfferEnded(f"nobody joined within {valid_for:g} s; the token has expired.", NEW_TOKEN_ADVICE)

"""Joining at a node's own port: the node answers the tokens that are kept beside the authority (spec/fleets.md)."""

from __future__ import annotations

import hashlib
import hmac
import logging
import time
from collections import Counter
from collections.abc import Callable, Sequence

import trio

from dsdproto.identity import JoinToken
from dsdproto.wire.messages import Join, Joined
from reference_nodes.addresses import into_token
from reference_nodes.joining.join_service import (
    MAX_WRONG,
    UNKNOWN,
    Admitted,
    OfferEnded,
    answer_join,
    check_request,
    refusal,
    welcome,
)
from reference_nodes.network._gate import Arrival
from reference_nodes.trust._limits import Roles
from reference_nodes.trust._tokens import NoSeat, Terms, keep_token, kept_token, new_token, token_id
from reference_nodes.trust.authority import Cluster
from reference_nodes.trust.certificates import TrustError

log = logging.getLogger("dsdp.join")

LOOK_EVERY = 0.25
"""Seconds between two looks whether the machine has come."""
ANEW = "Make a new token with `dsdp token`."


class Reception:
    """Judges requests to join. Without sockets: :meth:`decide` is where all rules are."""

    def __init__(self, cluster: Cluster, clock: Callable[[], float] = time.time) -> None:
        self._cluster, self._clock = cluster, clock
        self._wrong: Counter[str] = Counter()

    async def converse(self, arrival: Arrival) -> None:
        """One connection, to its end. Raises NodeError where nobody was let in."""
        await answer_join(arrival, self._cluster, self.decide)

    def decide(self, request: Join, address: str = "") -> Joined:
        """Admit or refuse. Raises PeerError(JOIN_REFUSED) with the clause and a text for the newcomer."""
        try:
            return self._decide(request, address, self._clock())
        except NoSeat as fault:
            raise refusal("J-6", str(fault)) from None
        except (OSError, TrustError) as fault:
            log.warning("nobody can join with this token: %s", fault)
            raise refusal("J-4", "the first machine cannot use this token's files; its log says why") from None

    def _decide(self, request: Join, address: str, now: float) -> Joined:
        kept = kept_token(self._cluster, token_id(request.secret_id))
        if kept is None or kept.abandoned:
            raise refusal("J-4", UNKNOWN)
        fleet = kept.terms.machines is not None
        if not hmac.compare_digest(hashlib.sha256(request.secret).digest(), kept.digest):
            self._wrong[kept.id] += 1
            if not fleet and self._wrong[kept.id] >= MAX_WRONG:
                kept.void(now)
            raise refusal("J-4", UNKNOWN)
        if now >= kept.expires:
            raise refusal("J-6", "the token has expired; ask for a new one")
        check_request(request)
        certificate = kept.seat(request.public_key, request.name, address, now)
        return welcome(self._cluster, request, certificate, address, kept.terms)


async def invite(
    cluster: Cluster,
    addresses: Sequence[str],
    *,
    valid_for: float,
    on_token: Callable[[JoinToken], None],
    roles: Roles = None,
) -> Admitted:
    """As :func:`~reference_nodes.joining.join.offer`, but the node that runs on this machine answers the token.

    :param addresses: at which others reach that node's port.

    Raises :class:`OfferEnded`, :class:`TrustError`, OSError.
    """
    token = new_token(cluster, [*map(into_token, addresses)], time.time() + valid_for)
    kept = keep_token(cluster, token, Terms(roles), time.time())
    with kept.held(), trio.move_on_after(valid_for):
        on_token(token)
        while kept.directory.exists():
            for seat in kept.seats(time.time()):
                return Admitted(seat.name, seat.node_id, seat.certificate, seat.address)
            await trio.sleep(LOOK_EVERY)
        raise OfferEnded(f"the token is void after {MAX_WRONG} wrong secrets.", ANEW)
    raise OfferEnded(f"nobody joined within {valid_for:g} s; the token is void now.", ANEW)

"""What must change, and what must stay the same, when a node restarts with the same identity and configuration."""

from __future__ import annotations

from functools import partial

from conformance.chaos._single_voter import PeerConnector
from conformance.chaos.registering import chaos_case
from conformance.chaos.town import Town as ChaosCluster
from conformance.live._kit.register import TESTED_ROLES
from conformance.verdict import Failed
from dsdproto.registry import Role
from dsdproto.wire.messages import Open


async def restart(t: ChaosCluster, *, role: Role) -> None:
    """Compare three processes of one node. The handshake checks node id and cluster against the certificate."""
    node = await t.node("n", role, crashes=True)
    connector = PeerConnector(t, await t.wire("suite->n", node))
    identity = t.pool.authority.identity("leader")
    seen: set[bytes] = set()
    first = None
    for event in ("first start", "crash", "graceful stop"):
        if event == "graceful stop":
            await node.stop()
        if first is not None:
            await node.crash()
            await node.start()
        peer = await connector.connect(Role.LEADER, identity=identity, name=f"leader-{len(t.peers) + 1}")
        hello = peer.their  # The node's HELLO.
        assert hello is not None
        random_fields = [("C-14", "HELLO's `instance`", hello.instance), ("C-6", "HELLO's `nonce`", hello.nonce)]
        if role is Role.CLIENT:
            _, opening = await peer.opening(Open, "S-1")
            random_fields.append(("S-13", "the session id", opening.session))
        for clause, name, value in random_fields:
            if value in seen:
                raise Failed(clause, f"{name} is reused after a {event}", "new random bytes", value)
            seen.add(value)
        first = first or hello
        for clause, field in (("S-11", "vocabulary_digest"), ("S-16", "profile")):
            before = {offer.name: getattr(offer, field) for offer in first.models}
            after = {offer.name: getattr(offer, field) for offer in hello.models}
            t.trial.expect(clause, f"a model's `{field}` changes after a {event}", before, after)


for _role in TESTED_ROLES:
    chaos_case(
        f"{_role.name.lower()}-identity-after-restart",
        "A restarted node keeps its node id and model digests, and draws new random ids",
        *("C-14", "C-6", "T-6"),
        role=_role,
        since="draft-6",
    )(partial(restart, role=_role))

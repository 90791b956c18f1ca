"""Power loss case: nodes vanish without closing their connections, and may return before peers notice."""

from __future__ import annotations

import trio

from conformance.chaos.registering import chaos_case
from conformance.chaos.town import QUICK_MS
from conformance.chaos.town import Town as ChaosCluster
from dsdproto.registry import Role

LINK_DELAY_S = 0.015  # Seconds of delay on the verifiers' links, so that the power fails mid-stream.


@chaos_case(
    "power-lost", "Nodes lose power and restart at once: their new links are used while the old ones go silent",
    "C-14", "H-3", "Q-44", "L-4", "S-17",
)  # fmt: skip
async def power_lost(t: ChaosCluster) -> None:
    nodes = await t.voters(crashes="c", heartbeat_ms=QUICK_MS)
    verifiers = []
    for name in ("v", "w"):
        node = await t.node(name, Role.VERIFIER, to=nodes, crashes=True, heartbeat_ms=QUICK_MS)
        for wire in node.wires.values():
            wire.slow(LINK_DELAY_S)
        verifiers.append(node)
    reader = await t.read(t.session(quorum=True, max_tokens=150), nodes[0])
    for victim in (nodes[2], *verifiers):
        await reader.reached(reader.count + 10)
        await victim.vanish()
        await trio.sleep(t.rng.uniform(0.0, 0.3))
        await victim.start()
    await reader.finished()

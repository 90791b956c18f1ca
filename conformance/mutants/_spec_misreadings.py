"""Mutants (nodes with one injected bug) for mistakes made in implementing SPEC.md from its text alone. An entry lists
name, bug, violated clause, role, the cases that must detect it, and source patches."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

CONNECTION = "dsdproto.connection"
DRAFTER = "dsdproto.roles.drafter"
ERRORS = "dsdproto.errors"
MESSAGES = "dsdproto.wire.messages"
VERSIONS = "dsdproto.versions"

MUTANTS = (
    # Both peers must use the shorter of their two heartbeat intervals.
    Mutant("heartbeat-of-its-own", "counts silence by its own heartbeat interval, not by the lower one of both", "C-8", "drafter",
           ("drafter-link/ping-by-the-lower-interval",),
           (Patch(VERSIONS, "min(mine.limits.heartbeat_ms, peer.limits.heartbeat_ms)", "mine.limits.heartbeat_ms"),)),
    Mutant("heartbeat-of-the-peer", "counts silence by the peer's heartbeat interval, not by the lower one of both", "C-8", "drafter",
           ("drafter-link/ping-by-the-lower-interval",),
           (Patch(VERSIONS, "min(mine.limits.heartbeat_ms, peer.limits.heartbeat_ms)", "peer.limits.heartbeat_ms"),)),
    # The order of node ids decides which of two duplicate connections is kept.
    Mutant("ids-with-signs", "compares node ids as signed bytes", "C-14", "verifier", ("verifier-link/dials-a-far-twin",),
           (Patch("reference_nodes.network.peers", "(self.node_id < peer.node_id)",
                  "([byte ^ 128 for byte in self.node_id] < [byte ^ 128 for byte in peer.node_id])"),)),
    # ADVANCE tells a drafter what was verified. Drafts that continue those tokens must stay in its tree.
    Mutant("drafter-anew-by-tokens", "drops its own nodes where ADVANCE names them by tokens", "D-7", "drafter",
           ("drafter/advance-by-tokens-keeps-nodes",),
           (Patch(DRAFTER, "                node = node.child(token)\n",
                  "                node = DraftNode(token, None, node.child(token).digest, node.position + 1)\n"),)),
    Mutant("drafter-goes-on-when-refusing", "continues with a session after it has refused an ADVANCE", "CH-8", "drafter",
           ("drafter/advance-behind-a-refused-one",),
           (Patch(DRAFTER, "                    self._drop((event.link, event.channel))\n", "                    pass\n"),
            Patch("dsdproto.node", "                    self.owners.pop((link, channel), None)\n                    if link in OTHER_END:\n", "                    if link in OTHER_END:\n"),
            Patch(CONNECTION, "                self._emit(channel, error.reply)\n                self.channels.close(channel)\n",
                  "                self._emit(channel, error.reply)\n"))),
    Mutant("errors-without-clause", "does not report which clause was broken", "E-1", "drafter",
           ("drafter-link/key-even", "drafter/advance-position-too-high", "drafter-link/other-cluster"),
           (Patch(ERRORS, "            clause=self.clause,\n", "            clause=\"\",\n"),)),
    # Leaks the prompt by putting all request parameters in an error message.
    Mutant("errors-with-the-prompt", "explains a refusal by the whole contract", "E-1", "drafter", ("drafter/attach-method",),
           (Patch("dsdproto.session", "f\"verification method {contract.sampling.method} is", "f\"{contract}: verification method {contract.sampling.method} is"),)),
    # Incomplete decoders: an optional field is missing, or a limit is too low.
    Mutant("errors-in-short-alone", "does not know the type of the message at fault in ERROR", "R-5", "drafter",
           ("drafter-link/error-not-answered",),
           (Patch(MESSAGES, "    message_type: int | None = uint(4, max=255, default=None)\n", ""),
            Patch(ERRORS, "            message_type=self.message_type,\n", ""))),
    Mutant("offers-in-short-alone", "does not know numeric profiles in model offers", "R-5", "drafter", ("drafter-link/hello-at-its-bounds",),
           (Patch(MESSAGES, "    profile: bytes | None = bstr(6, size=DIGEST_BYTES, default=None)\n", "    profile = None\n"),)),
    Mutant("hello-of-few-models", "accepts HELLO with fifteen model offers at most", "R-5", "drafter", ("drafter-link/hello-at-its-bounds",),
           (Patch(MESSAGES, "MAX_MODELS = 16\n", "MAX_MODELS = 15\n"),)),
)  # fmt: skip

"""Mutation testing: source patches that inject bugs into what a connection sends, accepts or refuses."""

from __future__ import annotations

from conformance.mutants.kinds import CHAOS, EXEC, Mutant
from conformance.mutants.patching import Patch

CONNECTION, CHANNELS, VERSIONS = "dsdproto.connection", "dsdproto.channels", "dsdproto.versions"
TLS, TRANSPORT = "reference_nodes.network.tls", "reference_nodes.network.transport"
GATE = "reference_nodes.network.gate"
LINK, PEERS = "reference_nodes.network.link", "reference_nodes.network.peers"
DIALS, ACCEPTS = "self.side is Side.DIALER", "self.side is Side.ACCEPTOR"
"""Source expressions that test which side of the connection the node is."""


def mutant(name: str, breaks: str, clause: str, case_id: str, *patches: Patch, hopeless: bool = False) -> Mutant:
    """Return a mutant that the conformance case ``case_id`` must detect.

    :param breaks: a description of the bug.
    :param case_id: its prefix (default: `verifier-link/`) selects the role in which the mutant runs.
    :param hopeless: whether the bug is so severe that no case is expected to pass."""
    case_id = case_id if "/" in case_id else f"verifier-link/{case_id}"
    family = case_id.partition("/")[0].removesuffix("-link")
    # These test no single role: they use the suite's --exec interface, or a cluster of several nodes.
    role = {"breach": EXEC, "negotiate": EXEC, "chaos": CHAOS}.get(family, family)
    return Mutant(name, breaks, clause, role, (case_id,), patches, hopeless=hopeless)


def before(line: str, code: str, module: str = CONNECTION) -> Patch:
    """Insert ``code`` before the statement that starts with ``line``, which includes its indentation."""
    indent = line[: len(line) - len(line.lstrip())]
    return Patch(module, line, "".join(f"{indent}{each}\n" for each in code.split("\n")) + line)


def unless(test: str, condition: str, module: str = CONNECTION) -> Patch:
    """Skip the branch ``if test:`` when ``condition`` holds."""
    return Patch(module, f"if {test}:", f"if ({test}) and not ({condition}):")


def on_receive(condition: str, code: str = "return") -> Patch:
    """Run ``code`` first when a received `frame` of type `kind` meets ``condition``. The default drops the frame."""
    return before("            if self.channels.is_routine(frame.channel,", f"if {condition}: {code}")


def refuses(condition: str, channel: str = "0", code: str = "MESSAGE_UNEXPECTED") -> Patch:
    """Refuse a `frame` that meets ``condition`` with an ERROR on ``channel``, ending the connection or session."""
    error = f"PeerError(ErrorCode.{code}, 'C-1', 'not now')"
    ends = f"self._fail({error}, events)" if channel == "0" else f"self._end_session({channel}, {error}, events)"
    return on_receive(condition, f"return {ends}")


def on_send(condition: str, code: str) -> Patch:
    """Run ``code`` just before sending a validated `message` (of type `kind`, on `channel`) if ``condition`` holds."""
    return before("        payload = encode_payload(message)\n", f"if {condition}: {code}")


def also_sends(condition: str, message: str) -> Patch:
    """Send an extra ``message`` on the same channel after each one that meets ``condition``."""
    code = f"if {condition}: self._emit(channel, {message})"
    return before("        if not routine:\n", code)

"""What the mutants of links are made of: short ways to make a connection say, take or refuse something else."""

from __future__ import annotations

from conformance.mutants.kinds import CHAOS, EXEC, Mutant
from conformance.mutants.patching import Patch

CONNECTION, CHANNELS, VERSIONS = "dsdproto.connection", "dsdproto.channels", "dsdproto.versions"
TLS, TRANSPORT = "reference_nodes.network.tls", "reference_nodes.network.transport"
GATE = "reference_nodes.network._gate"
LINK, PEERS = "reference_nodes.network.link", "reference_nodes.network.peers"
DIALS, ACCEPTS = "self.side is Side.DIALER", "self.side is Side.ACCEPTOR"
"""Conditions within a connection."""


def mutant(name: str, breaks: str, clause: str, killer: str, *patches: Patch, hopeless: bool = False) -> Mutant:
    """Played by the role of its killer; one without a family is a verifier's, of the connection."""
    killer = killer if "/" in killer else f"verifier-link/{killer}"
    family = killer.partition("/")[0].removesuffix("-link")
    role = {"breach": EXEC, "negotiate": EXEC, "chaos": CHAOS}.get(family, family)
    return Mutant(name, breaks, clause, role, (killer,), patches, hopeless=hopeless)


def before(line: str, code: str, module: str = CONNECTION) -> Patch:
    """``code`` runs before the statement that begins with ``line``, which is given with its indentation."""
    indent = line[: len(line) - len(line.lstrip())]
    return Patch(module, line, "".join(f"{indent}{each}\n" for each in code.split("\n")) + line)


def unless(test: str, condition: str, module: str = CONNECTION) -> Patch:
    """``if test:`` is left out where ``condition`` holds."""
    return Patch(module, f"if {test}:", f"if ({test}) and not ({condition}):")


def hears(condition: str, code: str = "return") -> Patch:
    """What it does first with a ``frame`` of a ``kind``; by default it drops it."""
    return before("            if self.channels.is_routine(frame.channel,", f"if {condition}: {code}")


def refuses(condition: str, channel: str = "0", code: str = "MESSAGE_UNEXPECTED") -> Patch:
    """It refuses such a ``frame`` on ``channel``, and ends what that stands for."""
    error = f"PeerError(ErrorCode.{code}, 'C-1', 'not now')"
    ends = f"self._fail({error}, events)" if channel == "0" else f"self._end_session({channel}, {error}, events)"
    return hears(condition, f"return {ends}")


def sends(condition: str, code: str) -> Patch:
    """What it does with a ``message`` of a ``kind`` that is found legal, before that leaves on ``channel``."""
    return before("        payload = encode_payload(message)\n", f"if {condition}: {code}")


def adds(condition: str, message: str) -> Patch:
    """Behind such a ``message`` it says another one on the same channel."""
    code = f"if {condition}: self._emit(channel, {message})"
    return before("        if not routine:\n", code)

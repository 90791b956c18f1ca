"""Mutants (nodes with one injected bug) that fail only at real sizes, in volume, or after sustained traffic.

Most bugs are in code that all roles share, so that one mutant checks the generated case of each role.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from conformance.mutants._one_killer import before
from conformance.mutants.kinds import CHAOS, Mutant
from conformance.mutants.patching import Patch

CONNECTION = "dsdproto.connection"
ALL_ROLES = ("client", "leader", "drafter", "verifier", "voter", "stage")


def _mutant(name: str, bug: str, clause: str, case: str, roles: Iterable[str], *patches: Patch) -> Mutant:
    """``case`` is the id of the cases that must detect the bug, with `*` in place of the role."""
    return Mutant(f"scale-{name}", bug, clause, CHAOS, tuple(case.replace("*", role) for role in roles), patches)


def _on_receive(statement: str) -> Iterator[Patch]:
    """Run a statement on each valid `message` of a channel, before its role sees it."""
    for indent in (" " * 12, " " * 16):  # The general path and the fast path.
        delivery = f"\n{indent}events.append(Received(self.link, frame.channel, message))\n"
        yield Patch(CONNECTION, delivery, f"\n{indent}{statement}{delivery}")


def _prompt(expression: str) -> Patch:
    """Hash another prompt than the contract's `prompt`."""
    call = "PrefixChain.for_contract(encode_payload(contract), {})"
    changed = f"(lambda prompt: {expression})(contract.prompt)"
    return Patch("dsdproto.session", call.format("contract.prompt"), call.format(changed))


def _stage_token(bits: int) -> Patch:
    return before("dsdproto.testmodel", "    return row_into(last, context, token), ", f"    token %= 1 << {bits}\n")


def _allowance(frames: int, per_second: int) -> tuple[Patch, Patch]:
    return (
        Patch(CONNECTION, "ALLOWANCE = 128\n", f"ALLOWANCE = {frames}\n"),
        Patch(CONNECTION, "REFILL_PER_SECOND = 16\n", f"REFILL_PER_SECOND = {per_second}\n"),
    )


MUTANTS = (
    _mutant(
        "token-16-bits", "keeps 16 bits of a generated token", "S-8", "scale/*-qwen3", ALL_ROLES,
        *_on_receive("if hasattr(message, 'tokens'): "
                     "message = replace(message, tokens=tuple(token & 0xFFFF for token in message.tokens))"),
        *_on_receive("if getattr(message, 'token', 0): message = replace(message, token=message.token & 0xFFFF)"),
        _stage_token(16),
    ),
    _mutant(
        "token-18-bits", "keeps 18 bits of a prompt token", "S-10", "scale/*-gemma3", ALL_ROLES,
        _prompt("tuple(token & 0x3FFFF for token in prompt)"), _stage_token(18),
    ),
    _mutant(
        "long-prompt", "keeps the last 100,000 tokens of a prompt", "D-10", "scale/*-gemma3", ["drafter"],
        _prompt("prompt[-100_000:]"),
    ),
    _mutant(
        "full-chunk", "corrupts a prompt that is exactly one chunk of 2,048", "V-4", "scale/*-lengths", ALL_ROLES,
        _prompt("(*prompt[:-1], 0) if len(prompt) == 2048 else prompt"),
        *_on_receive("if type(message) is m.Rows and len(message.slots) == 2048: "
                     "message = replace(message, rows=message.rows[:-8] + bytes(8))"),
    ),
    _mutant(
        "batch-remainder", "loses the token that is left after a batch of 32", "D-7", "scale/*-lengths",
        ["client", "drafter", "voter"],
        *_on_receive("if len(getattr(message, 'tokens', ())) == 33: "
                     "message = replace(message, tokens=message.tokens[:32])"),
    ),
    _mutant(
        "lost-message", "loses the 1,025th message of a type", "S-8", "scale/*-messages", ALL_ROLES,
        *_on_receive("if self.received.messages[frame.type] == 1025: return"),
    ),
    _mutant(
        "event-queue", "handles at most 24 messages of one read", "V-10", "scale/*-sessions",
        ["drafter", "verifier", "voter"],
        *_on_receive("if len(events) >= 24: return"),
    ),
    _mutant(
        "verdict-queue", "loses verdicts while over 128 sessions are open", "S-8", "scale/*-sessions", ["leader"],
        *_on_receive("if type(message) is m.Verdict and len(self.channels.open) > 128: return"),
    ),
    _mutant(
        "byte-count", "stops reading a link after 16 MiB", "F-2", "transitions/*-byte-volume", ALL_ROLES,
        before(CONNECTION, "        if data:\n", "        if self.received.bytes > 1 << 24: return self.eof()\n"),
    ),
    _mutant(
        "no-refill", "never refills a large flood allowance", "C-11", "transitions/*-sustained-rate", ALL_ROLES,
        *_allowance(900, 0),
    ),
    _mutant(
        "slow-refill", "refills its flood allowance too slowly", "C-11", "transitions/*-sustained-rate", ["drafter"],
        *_allowance(128, 6),
    ),
)  # fmt: skip

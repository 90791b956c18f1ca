"""Mutants (nodes with one injected bug) for the cases `stalls/*` and `effects/*`. An entry lists name, bug, violated
clause, role, the cases that must each detect it, and a patch: module, old, new."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

LINK = "reference_nodes.network.link"
READ = "                data = await self._stream.receive_some(CHUNK)\n"
WRITE = "                if self._in_flight:\n                    await self._stream.flush()  # type: ignore[attr-defined]\n"
LOCK = 'async with globals().setdefault("writing", trio.Lock()):'

MUTANTS = (
    Mutant("one-writer-for-all-links", "reads no link while a write to another one is blocked", "H-2", "verifier", ("stalls/verifier-leader-hangs-up",), (
        Patch(LINK, READ, f"{READ}                {LOCK} pass\n"),
        Patch(LINK, WRITE, f"                if self._in_flight:\n                    {LOCK} await self._stream.flush()\n"),
        Patch(LINK, "await self._stream.send_all(data)", f"{LOCK} await self._stream.send_all(data)"))),
    Mutant("refused-drafts-stay", "verifies the drafts of a PROPOSE that it has refused", "E-3", "leader", ("effects/leader-propose",), (
        Patch("dsdproto.roles.leader.rounds", "        session.trie.withdraw(result)\n", ""),)),
)  # fmt: skip

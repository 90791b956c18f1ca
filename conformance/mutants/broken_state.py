"""Mutants (nodes with one injected bug) for KV cache transfer from one verifier to another. An entry
lists name, bug, violated clause, the cases that must detect it, and a patch: module, old, new."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch, Unchecked

NAMES = "dsdproto.state.names"
SENDER = "dsdproto.state._sender"
RECEIVER = "dsdproto.state._receiver"
SESSION = "dsdproto.roles.verifier.session"
TM1 = "dsdpmodels.tm1"
PHASES = "dsdproto.phases"


def _mutant(
    name: str,
    bug: str,
    clause: str,
    detected_by: str | tuple[str, ...],
    module: str,
    old: str | Unchecked,
    new: str = "",
) -> Mutant:
    cases = (detected_by,) if isinstance(detected_by, str) else detected_by
    return Mutant(
        f"state-{name}",
        bug,
        clause,
        "verifier",
        tuple(f"verifier/state-{case}" for case in cases),
        (Patch(module, old, new),),
    )


MUTANTS = (
    # ---------------------------------------------------------------- names
    _mutant("without-scope", "omits the scope from KV block names", "ST-14", "taken", NAMES, " + layout + scope)", " + layout)"),
    _mutant("without-domain", "scopes KV block names by session despite a domain", "ST-14", "domain", SESSION,
         "return self.domain or self.chain.digest_at(0)", "return self.chain.digest_at(0)"),
    _mutant("without-profile", "omits the numeric profile from KV block names", "ST-14", "taken", NAMES, "LABEL + form.profile + layout", "LABEL + layout"),
    Mutant("state-partial-block", "serves a trailing partial block as a full block", "ST-14", "verifier", ("verifier/state-names",),
           (Patch(NAMES, "range(STATE_BLOCK, len(tokens) + 1, STATE_BLOCK)", "range(STATE_BLOCK, len(tokens) + STATE_BLOCK, STATE_BLOCK)"),
            Patch("dsdproto.roles.verifier._prefix_cache.uploads", "prefix.names or block_names(", "block_names("))),
    # ---------------------------------------------------------------- sender
    _mutant("credit-for-each-part", "ignores bytes already sent when applying a grant", "ST-4", "credit", SENDER,
         "            data = self._blocks[0][: min(MAX_PART, most, self.until - self.sent)]\n", "            data = self._blocks[0][: min(MAX_PART, most, self.until)]\n"),
    _mutant("credit-taken-back", "lets a receiver reduce its grant", "ST-4", "less-credit", SENDER, Unchecked("ST-4")),
    _mutant("absent-sent", "sends zeros for blocks that it does not have", "ST-7", "absent-left-out", SENDER,
         "            elif self.digests[self._next] == ABSENT:\n                self._next += 1\n",
         "            elif self.digests[self._next] == ABSENT:\n                self.block(bytes(4096))\n"),
    _mutant("first-block-first", "sends blocks in another order than it was asked for them", "ST-7", "credit", SENDER,
         "        self._next += 1\n        self._blocks.append(memoryview(data))\n", "        self._next += 1\n        self._blocks.appendleft(memoryview(data))\n"),
    _mutant("on-any-connection", "answers FETCH on the connections of the other planes", "ST-13", "elsewhere", PHASES,
         'return plane in PLANES_OF[alpn] if alpn in PLANES_OF else plane not in ("state", "weights")', "return plane in PLANES_OF[alpn] if alpn in PLANES_OF else True"),
    # ---------------------------------------------------------------- receiver
    _mutant("any-digest", "uses blocks whose digest is another one", "ST-7", "damaged", RECEIVER, Unchecked("ST-7", about="digest")),
    _mutant("no-seam", "continues from fetched state without computing its last position again", "ST-10", "false", TM1,
         Unchecked(within="adopt", about="rows")),
)  # fmt: skip

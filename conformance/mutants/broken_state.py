"""Mutants (nodes with one injected bug) for KV cache transfer from a verifier (holder) to another (taker). An entry
lists name, bug, violated clause, the cases that must detect it, and a patch: module, old, new."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch, Unchecked

NAMES = "dsdproto.state.names"
HOLDER = "dsdproto.state._sender"
TAKER = "dsdproto.state._receiver"
SESSION = "dsdproto.roles.verifier.session"
TM1 = "dsdpmodels.tm1"
PHASES = "dsdproto.phases"


def _one(
    name: str,
    breaks: str,
    clause: str,
    killers: str | tuple[str, ...],
    module: str,
    old: str | Unchecked,
    new: str = "",
) -> Mutant:
    cases = (killers,) if isinstance(killers, str) else killers
    return Mutant(
        f"state-{name}",
        breaks,
        clause,
        "verifier",
        tuple(f"verifier/state-{case}" for case in cases),
        (Patch(module, old, new),),
    )


MUTANTS = (
    # ---------------------------------------------------------------- names
    _one("without-scope", "omits the scope from KV block names", "ST-14", "taken", NAMES, " + layout + scope)", " + layout)"),
    _one("without-domain", "scopes KV block names by session despite a domain", "ST-14", "domain", SESSION,
         "return self.domain or self.chain.digest_at(0)", "return self.chain.digest_at(0)"),
    _one("without-profile", "omits the numeric profile from KV block names", "ST-14", "taken", NAMES, "LABEL + form.profile + layout", "LABEL + layout"),
    _one("partial-block", "serves a trailing partial block as a full block", "ST-14", "names", NAMES,
         "range(STATE_BLOCK, len(tokens) + 1, STATE_BLOCK)", "range(STATE_BLOCK, len(tokens) + STATE_BLOCK, STATE_BLOCK)"),
    # ---------------------------------------------------------------- holder
    _one("credit-for-each-part", "ignores bytes already sent when applying a grant", "ST-4", "credit", HOLDER,
         "            data = self._blocks[0][: min(MAX_PART, most, self.until - self.sent)]\n", "            data = self._blocks[0][: min(MAX_PART, most, self.until)]\n"),
    _one("credit-taken-back", "lets a receiver reduce its grant", "ST-4", "less-credit", HOLDER, Unchecked("ST-4")),
    _one("absent-sent", "sends zeros for blocks that it does not have", "ST-7", "absent-left-out", HOLDER,
         "            elif self.digests[self._next] == ABSENT:\n                self._next += 1\n",
         "            elif self.digests[self._next] == ABSENT:\n                self.block(bytes(4096))\n"),
    _one("first-block-first", "sends blocks in another order than it was asked for them", "ST-7", "credit", HOLDER,
         "        self._next += 1\n        self._blocks.append(memoryview(data))\n", "        self._next += 1\n        self._blocks.appendleft(memoryview(data))\n"),
    _one("on-any-connection", "answers FETCH on the connections of the other planes", "ST-13", "elsewhere", PHASES,
         'return plane in PLANES_OF[alpn] if alpn in PLANES_OF else plane not in ("state", "weights")', "return plane in PLANES_OF[alpn] if alpn in PLANES_OF else True"),
    # ---------------------------------------------------------------- taker
    _one("any-digest", "uses blocks whose digest is another one", "ST-7", "damaged", TAKER, Unchecked("ST-7", about="digest")),
    _one("no-seam", "continues from fetched state without computing its last position again", "ST-10", "false", TM1,
         Unchecked(within="adopt", about="rows")),
)  # fmt: skip

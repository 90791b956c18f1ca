"""Mutants (nodes with one injected bug) for pipeline stages, which run layers for a verifier (their head). An entry
lists name, bug, violated clause, the case that must detect it, and a patch: module, old, new."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

STAGE = "dsdproto.roles.stage"
CHECKS = "dsdproto.wire.checks"
TM1 = "dsdproto.testmodel"


def _mutant(name: str, bug: str, clause: str, case: str, module: str, old: str, new: str = "") -> Mutant:
    return Mutant(f"stage-{name}", bug, clause, "stage", (f"stage/{case}",), (Patch(module, old, new),))


MUTANTS = (
    _mutant("any-head", "gives its layers to a second head while the first one has them", "LY-2", "one-head", STAGE,
         "            if tenant.node != node:\n", "            if not node:\n"),
    _mutant("any-layers", "accepts a reservation for layers that it lacks", "LY-2", "not-offered", STAGE,
         "not first <= seat.first < seat.last <= last", "not first <= seat.first < seat.last"),
    _mutant("remembers", "carries positions over to a new reservation", "LY-3", "second-seat", STAGE,
         "        self.tenant = _Reservation(key, node, work, ",
         "        known = {} if tenant is None else tenant.positions\n        self.tenant = _Reservation(key, node, work, known, "),
    _mutant("no-vacate", "sends no VACATE for a replaced reservation", "LY-2", "second-seat", STAGE,
         "            self.out.append(Send(*tenant.key, Vacate()))\n", ""),
    _mutant("any-parent", "computes positions whose parent slot is empty", "LY-4", "no-parent", STAGE,
         "            if slot != parent and parent not in positions:\n", "            if slot != parent and positions.setdefault(parent, 0) < 0:\n"),
    _mutant("any-job", "accepts jobs in any order", "LY-4", "job-out-of-turn", STAGE, "        if rows.job != tenant.job + 1:\n", "        if rows.job <= tenant.job:\n"),
    _mutant("one-position-more", "accepts a position beyond the reserved max_context", "LY-4", "too-long", STAGE,
         "            if positions[slot] >= seat.max_context:\n", "            if positions[slot] > seat.max_context:\n"),
    _mutant("never-quiet", "returns rows despite `quiet`", "LY-5", "quiet", STAGE,
         'share = b"" if rows.quiet else output[start:end]', "share = rows.rows if rows.quiet else output[start:end]"),
    # This bug corrupts every result, so no case is expected to pass (`hopeless`).
    Mutant("stage-wrong-layer", "forwards the row of another layer", "S-TM1-6", "stage", ("stage/chain",),
           (Patch(TM1, "    return row_into(last, context, token), advance(context, token)\n", "    return row_into(last - 1, context, token), advance(context, token)\n"),), hopeless=True),
    _mutant("uneven", "accepts ROWS with inconsistent list lengths", "LY-4", "uneven", CHECKS,
         "    if len(rows.rows) % count:\n", "    if len(rows.rows) < count:\n"),
    Mutant("leader-keeps-first-offers", "ignores OFFERS and keeps the models from HELLO", "C-18", "leader", ("leader/offers-later",),
           (Patch("dsdproto.connection", "replace(self.peer, models=message.models)", "self.peer"),)),
)  # fmt: skip

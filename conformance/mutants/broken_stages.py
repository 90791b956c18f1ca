"""Mutants (nodes with one injected bug) for pipeline stages, which run layers for a verifier (their head). An entry
lists name, bug, violated clause, the case that must detect it, and a patch: module, old, new."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

STAGE = "dsdproto.roles.stage"
CHECKS = "dsdproto.wire.checks"
TM1 = "dsdproto.testmodel"


def _one(name: str, breaks: str, clause: str, case: str, module: str, old: str, new: str = "") -> Mutant:
    return Mutant(f"stage-{name}", breaks, clause, "stage", (f"stage/{case}",), (Patch(module, old, new),))


MUTANTS = (
    _one("any-head", "gives its layers to a second head while the first one has them", "LY-2", "one-head", STAGE,
         "            if tenant.node != node:\n", "            if not node:\n"),
    _one("any-layers", "accepts a reservation for layers that it lacks", "LY-2", "not-offered", STAGE,
         "not first <= seat.first < seat.last <= last", "not first <= seat.first < seat.last"),
    _one("remembers", "carries positions over to a new reservation", "LY-3", "second-seat", STAGE,
         "        self.tenant = _Reservation(key, node, SeatWork(seat.first, seat.last, seat.slots, seat.max_context))\n",
         "        known = {} if tenant is None else tenant.positions\n        self.tenant = _Reservation(key, node, SeatWork(seat.first, seat.last, seat.slots, seat.max_context), known)\n"),
    _one("no-vacate", "sends no VACATE for a replaced reservation", "LY-2", "second-seat", STAGE,
         "            self.out.append(Send(*tenant.key, Vacate()))\n", ""),
    _one("any-parent", "computes positions whose parent slot is empty", "LY-4", "no-parent", STAGE,
         "            if slot != parent and parent not in positions:\n", "            if slot != parent and positions.setdefault(parent, 0) < 0:\n"),
    _one("any-job", "accepts jobs in any order", "LY-4", "job-out-of-turn", STAGE, "        if rows.job != tenant.job + 1:\n", "        if rows.job <= tenant.job:\n"),
    _one("one-position-more", "accepts a position beyond the reserved max_context", "LY-4", "too-long", STAGE,
         "            if positions[slot] >= seat.max_context:\n", "            if positions[slot] > seat.max_context:\n"),
    _one("never-quiet", "returns rows despite `quiet`", "LY-5", "quiet", STAGE, "rows.rows, not rows.quiet,", "rows.rows, True,"),
    Mutant("stage-wrong-layer", "forwards the row of another layer", "S-TM1-6", "stage", ("stage/chain",),
           (Patch(TM1, "    return row_into(last, context, token), advance(context, token)\n", "    return row_into(last - 1, context, token), advance(context, token)\n"),), hopeless=True),
    _one("uneven", "accepts ROWS with inconsistent list lengths", "LY-4", "uneven", CHECKS,
         "    if len(rows.rows) % count:\n", "    if len(rows.rows) < count:\n"),
    Mutant("leader-keeps-first-offers", "ignores OFFERS and keeps the models from HELLO", "C-18", "leader", ("leader/offers-later",),
           (Patch("dsdproto.connection", "replace(self.peer, models=message.models)", "self.peer"),)),
)  # fmt: skip

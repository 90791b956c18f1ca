"""Mutants for role changes on an open connection."""

from __future__ import annotations

from conformance.mutants._one_killer import leader
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

CONNECTION = "dsdproto.connection"

MUTANTS: tuple[Mutant, ...] = (
    leader(
        "removed-role-kept", "keeps using a role that a peer has given up", "RL-1", "leader/role-removed",
        Patch(CONNECTION, "self._current_roles = message.roles", "pass"),
    ),
    leader(
        "added-role-unchecked", "lets a peer exceed its certificate", "RL-1", "leader/role-added-beyond-certificate",
        Patch(CONNECTION, "self._judge_certified(message.roles)", "pass"),
    ),
    leader(
        "added-role-refused", "permits only the channels of HELLO's roles", "RL-2", "leader/client-added",
        Patch(CONNECTION, "self.peer = _with_more_roles(self.peer, message.roles)", "pass"),
    ),
)  # fmt: skip

"""Who holds which layers of a cluster's model, from what the cluster lacks now. No I/O, and no clock of its own.

Each machine of ``dsdp up`` tells the others what it holds and what it could hold (:class:`Machine`). From that,
:func:`plan` says what each should hold. Every machine computes the same plan, and its :class:`Steward` says when to
take its own share of it. ``dsdp sim swarm`` plays both.
"""

from reference_nodes.healing._machines import Machine, Room, Span, answers, copies
from reference_nodes.healing._plan import Reason, Share, plan, preferred, survival
from reference_nodes.healing._steward import AGREE, GRACE, SETTLE, Change, Speed, Steward

__all__ = [
    "AGREE",
    "GRACE",
    "SETTLE",
    "Change",
    "Machine",
    "Reason",
    "Room",
    "Share",
    "Span",
    "Speed",
    "Steward",
    "answers",
    "copies",
    "plan",
    "preferred",
    "survival",
]

"""Placement policy: decide which machine holds which layers of a cluster's model. No I/O; the caller passes the time.

Each ``dsdp up`` machine reports what it holds and what it has capacity for (:class:`Machine`). From these reports,
:func:`plan` computes what each should hold. Every machine computes the same plan, and its :class:`Steward` decides when
to apply its own assignment (:class:`Share`). ``dsdp sim swarm`` simulates both.

``AGREE``, ``GRACE`` and ``SETTLE`` are the steward's delays in seconds. :func:`answers` tells whether the model is
available, and :func:`survival` lists the machines whose loss would make it unavailable.
"""

from reference_nodes.control.placement._controller import AGREE, GRACE, SETTLE, Change, Steward
from reference_nodes.control.placement._machines import Machine, Room, Span, answers, copies
from reference_nodes.control.placement._plan import Reason, Share, plan, preferred, survival
from reference_nodes.control.placement._speed import Speed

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

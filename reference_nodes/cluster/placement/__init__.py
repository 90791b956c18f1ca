"""Placement policy: decide which machine holds which layers of a cluster's model. No I/O; the caller passes the time.

Each ``dsdp up`` machine reports what it holds and what it has capacity for (:class:`Machine`). From these reports,
:func:`plan` computes what each should hold. Every machine computes the same plan, and its :class:`PlacementController`
decides when to apply its own assignment (:class:`Share`). ``dsdp sim swarm`` simulates both.

``AGREE``, ``GRACE`` and ``SETTLE`` are the controller's delays in seconds. :func:`answers` tells whether the model is
available, and :func:`survival` lists the machines whose loss would make it unavailable.

May import nothing else of ``reference_nodes``.
"""

from reference_nodes.cluster.placement.controller import AGREE, GRACE, SETTLE, Change, PlacementController
from reference_nodes.cluster.placement.machines import Machine, ModelCapacity, Span, answers, copies
from reference_nodes.cluster.placement.planner import Reason, Share, plan, preferred, survival
from reference_nodes.cluster.placement.speed import Speed

__all__ = [
    "AGREE",
    "GRACE",
    "SETTLE",
    "Change",
    "Machine",
    "ModelCapacity",
    "PlacementController",
    "Reason",
    "Share",
    "Span",
    "Speed",
    "answers",
    "copies",
    "plan",
    "preferred",
    "survival",
]

"""The control plane of ``dsdp up``. CONTRIBUTING.md has a diagram.

``reconciler`` makes the decisions and does no I/O: it takes the events of ``events`` and returns actions. Its steps are
in ``startup``, ``model_changes``, ``targets`` and ``drafting``, and its data is in ``state``. ``controller`` feeds it
from a real node, and ``runner`` carries out its actions.

``membership`` and ``join_tokens`` admit joining machines, ``initial_roles`` and ``probing`` prepare a new machine, and
``saved_state`` stores the state for the next start.

May import ``draft_models``, ``text.response`` and what those import.
"""

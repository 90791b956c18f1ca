"""``dsdp sim swarm --machines``: simulate ``dsdp up`` machines that join, fail, return and change speed.

``nodes`` builds the role state machines for the layers that a machine holds, and ``computer`` runs the Reconciler of
``dsdp up`` around them. ``client`` is the client, ``limited`` sends arbitrary reports, and ``scenario`` generates the
random events and checks the outcome. ``_model_changes`` is the second scenario of each seed,
and ``_member`` its machine. ``_pools`` is the third, with ``_pool_member``.
"""

from dsdplab.simulator._placement.scenario import RECOVERY_TIMEOUT_S, PlacementOutcome, can_hold, play

__all__ = ["RECOVERY_TIMEOUT_S", "PlacementOutcome", "can_hold", "play"]

"""``dsdp sim swarm --machines``: the machines of ``dsdp up`` join, die, come back and change their speed.

``nodes`` builds the role machines for the layers that a machine holds, ``computer`` runs the Reconciler of ``dsdp up``
around them, ``asking`` is the client, ``limited`` sends arbitrary reports, and ``story`` draws the events and judges.
"""

from dsdplab.simulator._upkeep.story import HEALS, Healed, can_hold, play

__all__ = ["HEALS", "Healed", "can_hold", "play"]

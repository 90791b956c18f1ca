"""``dsdp sim swarm --machines``: the machines of ``dsdp up`` join, die, come back and change their speed.

``nodes`` builds the role machines for the layers that a machine holds, ``computer`` plays what ``dsdp up`` does around
them with :mod:`reference_nodes.healing`, ``asking`` is the client, and ``story`` draws the events and judges.
"""

from dsdplab.simulator._upkeep.story import HEALS, Healed, can_hold, play

__all__ = ["HEALS", "Healed", "can_hold", "play"]

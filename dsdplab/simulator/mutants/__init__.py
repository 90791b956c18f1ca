"""Injectable bugs (mutants), by area. Each removes one rule from the state machines; the swarm must detect it."""

from dsdplab.simulator.mutants import _guests, _healing, _model_changes, commit, following, parts, state
from dsdplab.simulator.mutants.commit import *  # noqa: F403  version 0.1.0 had them here
from dsdplab.simulator.mutants.planting import MUTANTS, Mutant, Patch, mutant, planted

__all__ = [
    "MUTANTS",
    "Mutant",
    "Patch",
    "_guests",
    "_healing",
    "_model_changes",
    "commit",
    "following",
    "mutant",
    "parts",
    "planted",
    "state",
]

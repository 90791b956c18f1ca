"""Injectable bugs (mutants), by area. Each removes one rule from the state machines; the swarm must detect it."""

from dsdplab.simulator.mutants import _guests, _model_changes, _placement, commit, following, parts, state
from dsdplab.simulator.mutants._injection import MUTANTS, Mutant, Patch, mutant, planted

__all__ = [
    "MUTANTS",
    "Mutant",
    "Patch",
    "_guests",
    "_model_changes",
    "_placement",
    "commit",
    "following",
    "mutant",
    "parts",
    "planted",
    "state",
]

"""The model store: what a name means on this machine, and which files belong to it. It never uses the network.

`resolve` maps an alias, a hub name, ollama:NAME or a path to a `Manifest`. `stored` and `remove` share one inventory,
which assigns each file in the hub's cache (`_hub_files`) and in the data directory (`_records`) to one model.
Everything is derived from the files themselves, because other programs and earlier releases write to the same places.
"""

from ._inventory import Stored, find, remove, stored
from ._manifest import Manifest, Origin, State, served_name, weights_in
from ._records import PULLABLE, own_models, path_of, recorded_folder, register
from ._resolve import absolute_name, resolve, resolve_hub

__all__ = [
    "PULLABLE", "Manifest", "Origin", "State", "Stored", "absolute_name", "find", "own_models", "path_of",
    "recorded_folder", "register", "remove", "resolve", "resolve_hub", "served_name", "stored", "weights_in",
]  # fmt: skip

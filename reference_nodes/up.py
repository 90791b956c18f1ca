"""Former name of :mod:`reference_nodes.control`. :mod:`reference_nodes._moved` provides its submodules."""

__path__: list[str] = []

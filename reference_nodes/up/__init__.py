"""From nothing to a node that serves: what ``dsdp up`` does before and beside :func:`reference_nodes.node.open_node`.

In order: :mod:`.admission` founds a cluster or joins one, :mod:`.trying` asks it for a text and how it fares
(:mod:`.cluster`), :mod:`.trial` measures beside that what this machine would be good for, :mod:`.part` decides,
:mod:`.memory` keeps the decision for the next start. While the node serves, :mod:`.desk` lets further machines in, and
:mod:`._upkeep` keeps its part in line with what the cluster lacks: the share of the model (:mod:`._holding`), models
that requests name (:mod:`._requested`), and drafts (:mod:`._drafting`, :mod:`.watching`).
"""

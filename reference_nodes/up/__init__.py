"""The control plane of ``dsdp up``. CONTRIBUTING.md has a diagram.

:mod:`._reconciler` makes the decisions and does no I/O: it takes the events of :mod:`._events` and returns actions. Its
steps are in :mod:`._startup`, :mod:`._model_changes`, :mod:`._targets` and :mod:`._drafting`, its data is in
:mod:`._state`, and :mod:`._roles` assigns roles.
:mod:`._controller` feeds it from a real node, and :mod:`._runner` carries out its actions.

:mod:`.admission` and :mod:`.desk` admit joining machines, :mod:`._initial_roles` and :mod:`.trying` choose a new
machine's initial roles (its *part*), and :mod:`.memory` saves the state for the next start.
"""

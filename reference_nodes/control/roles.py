"""Derive a machine's roles from its models. Startup, role changes and the saved assignment all use this. No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from dsdproto.registry import Role

HOLDING = frozenset({Role.VERIFIER, Role.STAGE})
"""The roles that hold layers of the target model."""
MODEL_ROLES = HOLDING | {Role.DRAFTER}


def assign_roles(loaded: Iterable[Role], *, first: bool, pinned: Iterable[Role] | None) -> tuple[Role, ...]:
    """Return a machine's roles in ascending order. A role that needs a model is assigned only with that model.

    :param loaded: the roles of the models that it runs.
    :param first: whether it leads even without a verifier, as the first machine does. Every verifier leads.
    :param pinned: the roles that the operator chose, or None.
    """
    roles = set(loaded) & MODEL_ROLES
    if pinned is not None:
        roles |= set(pinned) - MODEL_ROLES
    elif first or Role.VERIFIER in roles:
        roles |= {Role.LEADER, Role.VOTER}
    else:
        roles.add(Role.VOTER)
    return tuple(sorted(roles))

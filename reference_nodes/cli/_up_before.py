"""What is as before at a start of ``dsdp up``, and what its owner has asked for anew."""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import TYPE_CHECKING

from dsdproto.registry import Role
from reference_nodes.paths import DEFAULT_NAME

if TYPE_CHECKING:
    from reference_nodes.up.admission import Place
    from reference_nodes.up.memory import Memory
    from reference_nodes.up.part import Part


def _asked(args: argparse.Namespace) -> dict[str, str | None]:
    """The options that decide a part, as :class:`~reference_nodes.up.memory.Memory` keeps them."""
    from reference_nodes.up._stock import lasting

    return {
        "model": args.model and lasting(args.model),
        "draft_model": args.draft_model and lasting(args.draft_model),
        "roles": args.roles and ",".join(role.name.lower() for role in sorted(args.roles)),
        "read_prompts": "yes" if getattr(args, "read_prompts", False) else None,
    }


def _news(args: argparse.Namespace, before: Memory) -> set[str]:
    """Those of them that were typed now, or were changed in the file. Without a model the cluster's stays."""
    old = before.asked or {}
    new = {name for name, value in _asked(args).items() if name in args.typed or value != old.get(name)}
    return new if args.model else new - {"model"}


def as_before(args: argparse.Namespace, before: Memory, first: bool) -> bool:
    """Whether it begins with the part that it had. ``first``: the cluster began on this machine."""
    if before.part is None or args.token is not None:
        return False
    return not _news(args, before) or names_another_model(args, before, first)


def names_another_model(args: argparse.Namespace, before: Memory, first: bool) -> bool:
    """Whether a machine that has joined names another model for the cluster, and not where the files of its model are.
    It then begins as before.
    """
    from reference_nodes.up._stock import can_be_had, served_name

    if first or args.roles or before.wish is None or args.token is not None or _news(args, before) != {"model"}:
        return False
    return can_be_had(args.model) and served_name(args.model) != before.wish.model


def without_share(before: Memory) -> Part | None:
    """What is left of its part for a machine that stood in or by, and cannot now. None: it is no such machine."""
    from reference_nodes.up.part import AS_ASKED

    part, holding = before.part, {Role.LEADER, Role.VERIFIER, Role.STAGE}
    if part is None or before.keeps or before.asked is None or part.why == AS_ASKED or not holding & set(part.roles):
        return None
    roles = tuple(role for role in part.roles if role not in holding)
    return replace(part, roles=roles, layers=None, why="it could not load the model again")


def memory_of(args: argparse.Namespace, place: Place, before: Memory, part: Part) -> Memory:
    """What is known at this start. The first machine's model is the cluster's; any other's is a guess."""
    from reference_nodes.up._stock import lasting, served_name
    from reference_nodes.up._wish import Wish, later
    from reference_nodes.up.part import AS_ASKED

    first, holds = place.cluster is not None, bool({Role.VERIFIER, Role.STAGE} & set(part.roles))
    wish, sources, keeps = before.wish, dict(before.sources), before.keeps
    if part is not before.part or before.asked is None:
        keeps = holds and (first or part.why == AS_ASKED or part.layers is not None)
    if part.model is not None and (part is not before.part or wish is None):
        name = served_name(part.model)
        sources |= {name: lasting(part.model)} if holds or args.model else {}
        decides = first and holds and (args.name == DEFAULT_NAME or place.how == "founded" or bool(wish and wish.stamp))
        if wish is None or (wish.model != name and (holds or args.model)) or (decides and "model" in args.typed):
            wish = later(wish, name) if decides else Wish(0, name)
    return replace(before, part=part, wish=wish, sources=sources, keeps=keeps, asked=_asked(args))

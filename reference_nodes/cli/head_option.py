"""Let ``--draft-model`` name a draft head, which the verifier runs instead of a drafter."""

from __future__ import annotations

import argparse

from dsdpmodels.compute import NO_DRAFT_HEAD
from dsdproto.registry import Role
from reference_nodes.display.progress import Progress, say


def with_draft_head(args: argparse.Namespace) -> argparse.Namespace:
    """Return the arguments, or a copy in which a head has moved from ``draft_model`` to ``head_path``."""
    if not args.draft_model:
        return args
    from dsdpmodels._head_selection import named_head

    progress = Progress()
    try:
        path = named_head(args.draft_model, progress, say)
    finally:
        progress.finish()
    if path is None:
        return args
    if args.no_draft_head:
        say(f"note: not using {args.draft_model}, because of {NO_DRAFT_HEAD}")
    elif args.roles and Role.VERIFIER not in args.roles:
        say(f"note: not using {args.draft_model}: a draft head runs only on a machine that runs its model")
    return argparse.Namespace(**vars(args) | {"draft_model": None, "head_path": path})

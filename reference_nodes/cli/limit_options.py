"""The session limits, draft limits and logging options that ``dsdp up`` and ``dsdp serve`` share."""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from reference_nodes.cli.options import count, seconds

if TYPE_CHECKING:
    from reference_nodes.config import NodeConfig


def add_session_limits(parser: argparse.ArgumentParser) -> argparse._ArgumentGroup:
    """Add the session limits, and return their group."""
    limits = parser.add_argument_group("session limits")
    limits.add_argument(
        "--max-sessions",
        type=count(1, 1 << 16),
        default=None,
        metavar="N",
        help="maximum concurrent sessions; a verifier queues the rest (default: 256 as leader, 64 as verifier, 32 as "
        "drafter)",
    )
    limits.add_argument(
        "--max-wait",
        type=seconds,
        default=600.0,
        metavar="SECONDS",
        help="maximum seconds that a new session may have to wait for a verifier; beyond that, it is rejected with a "
        "retry time (default: %(default)s)",
    )
    return limits


def add_draft_limits(leader: argparse._ActionsContainer) -> None:
    leader.add_argument(
        "--num-speculative-tokens",
        type=count(1, 256),
        default=8,
        metavar="N",
        help="number of draft tokens to request from a drafter at a time (default: %(default)s)",
    )
    leader.add_argument(
        "--width",
        type=count(1, 17),
        default=3,
        metavar="N",
        help="maximum branches per token in a draft tree; 1 requests chains (default: %(default)s)",
    )
    leader.add_argument(
        "--credit",
        type=count(1, 1 << 16),
        default=48,
        metavar="N",
        help="maximum unverified draft tokens per drafter (default: %(default)s)",
    )


def add_logging(service: argparse._ActionsContainer) -> None:
    service.add_argument(
        "--log",
        default="warning",
        choices=("debug", "info", "warning", "error"),
        help="log level, for stderr (default: %(default)s)",
    )
    service.add_argument(
        "--trace-jobs",
        type=Path,
        metavar="FILE.jsonl",
        help="write a JSON line per forward pass to this file: timing, rows, sessions and the node's other activity",
    )


def with_limits(config: NodeConfig, args: argparse.Namespace) -> NodeConfig:
    """Return the configuration with the options of this module applied."""
    leader = replace(
        config.leader,
        max_sessions=args.max_sessions or config.leader.max_sessions,
        credit=args.credit,
        window=args.num_speculative_tokens,
        width=args.width,
    )
    return replace(
        config,
        leader=leader,
        max_verified=args.max_sessions or config.max_verified,
        max_drafted=args.max_sessions or config.max_drafted,
        max_wait=args.max_wait,
        trace_jobs=args.trace_jobs,
    )

"""Display a response for ``dsdp run`` and ``dsdp demo``: the streamed text, and the statistics below it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from reference_nodes.cli.details import without_clauses
from reference_nodes.cli.output import Painter, figures
from reference_nodes.display.overview import share_text
from reference_nodes.display.progress import say
from reference_nodes.local.terminal_output import one_line

if TYPE_CHECKING:
    from reference_nodes.node import Node
    from reference_nodes.text.response.session_stats import Generation, Stall

STOPPED = "stop_string"
"""Finish reason for a response that ended at a stop string. Other reasons use the protocol's names."""


def report_stall(stall: Stall) -> None:
    """Report an interrupted stream, and its recovery, on stderr."""
    if stall.resumed is None:
        say("")
        say(f"note: interrupted after {_tokens(stall.position)}: {without_clauses(stall.reason)}; trying to resume")
    elif stall.seconds is None:
        who = f"a voter took over as leader (election term {stall.view})" if stall.view else "reconnected"
        say(f"note: {who} after {stall.resumed:.2f} s")
    else:
        say(f"note: the response resumed after {stall.seconds:.2f} s")


def report_cutoff(num_tokens: int, max_tokens: int | None, quiet: bool = False) -> None:
    """Say on stderr which limit cut a response off. ``quiet``: only if it was not the user's own limit."""
    if num_tokens != max_tokens:
        say(f"warning: the response was cut off after {_tokens(num_tokens)}; the model's context is full")
    elif not quiet:
        say(f"note: the response was cut off after {_tokens(num_tokens)}; raise --max-tokens for more")


def _tokens(count: int) -> str:
    return "1 token" if count == 1 else f"{count} tokens"


def wire_bytes(node: Node, number: int) -> int:
    """Return the bytes sent and received on one link so far, including TLS overhead."""
    link = node.peers.links.get(number)
    return 0 if link is None else link.traffic.wire.received + link.traffic.wire.sent


def document(done: Generation, text: str, delivery: int | None) -> dict[str, Any]:
    """Return the ``--json`` report. ``delivery`` is the bytes exchanged with the leader; None if the link was lost."""
    from reference_nodes.text.response.session_stats import drafter_list, finish_name, ratio, summary

    return {
        "model": done.model,
        "text": text,
        **({"thought": done.thought} if done.thought else {}),
        "finish": STOPPED if done.stopped else finish_name(done.finish),
        "drafters": drafter_list([done]),
        **summary([done]),
        "cached_tokens": (done.stats and done.stats.cached) or 0,
        "delivery_bytes_per_committed_token": None if delivery is None else ratio(delivery, len(done.tokens)),
        "tokens_per_s": round(done.rate, 3),
        "time_to_first_token_s": round(done.first, 4),
        "seconds": round(done.seconds, 4),
        "token_ids": done.tokens,
        "origins": list(done.origins),
        "profile": done.profile,
        "bit_identical": done.bit_identical,
        "interruptions": [stall.document() for stall in done.stalls],
    }


def summary_text(
    done: Generation, report: dict[str, Any], painter: Painter, machines: Mapping[int, str] | None = None
) -> str:
    """Format the statistics below the response. ``machines`` maps drafter numbers to machine names."""
    from dsdpmodels.base import NOT_IDENTICAL

    speedup = report.get("speedup_estimated")
    rows = {
        "drafted": _drafted(done, painter, machines or {}),
        "tokens": f"{report['tokens']}, ended by {report['finish']}",
        "speed": f"{done.rate:.1f} tokens/s, first after {1000 * done.first:.0f} ms",
        "speedup": f"{speedup:.1f} times as fast (estimated)" if speedup else "not known yet",
        "proposed": f"{done.drafted} tokens, of which {done.accepted} accepted ({percent(report['acceptance_rate'])})",
        "per round": f"{shown(report['mean_acceptance_length'])} tokens; "
        f"{shown(report['target_forwards_per_token'])} target forward passes per token",
    }
    if not done.drafted:
        del rows["speedup"], rows["proposed"]
    if not report["bit_identical"]:
        rows["with or without drafts"] = NOT_IDENTICAL
    if done.stalls:
        # A voter that takes over reports neither token origins nor statistics (clause Q-54).
        rows = {name: text for name, text in rows.items() if name not in ("proposed", "per round")}
        stalls = ", ".join(f"{stall.seconds or 0:.2f} s" for stall in done.stalls)
        why = "another node took over" if any(stall.view for stall in done.stalls) else "the response resumed"
        rows["stalled"] = f"{stalls}, until {why}"
    return figures(rows)


def _drafted(done: Generation, painter: Painter, machines: Mapping[int, str]) -> str:
    """Describe each drafter's share of the text, in that drafter's color."""
    shares = {number: count / len(done.tokens) for number, count in done.by_drafter.items() if number}
    parts = []
    for number in sorted(shares, key=lambda number: -shares[number]):
        entry = done.drafters.get(number)
        who = machines.get(number, f"drafter {number}") + (f" with {one_line(entry.model)}" if entry else "")
        parts.append(painter.origin(f"{share_text(shares[number])} by {who}", number))
    if not parts:
        return "not known" if done.stalls else "none of the text"
    return f"{'at least ' if done.stalls else ''}{share_text(sum(shares.values()))} of the text: {', '.join(parts)}"


def percent(share: float | None) -> str:
    return "none" if share is None else f"{100 * share:.0f} %"


def shown(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}"


def legend(done: Generation, painter: Painter) -> str:
    """List how many tokens each source proposed, in that source's color."""
    parts = []
    for number, share in done.by_drafter.items():
        entry = done.drafters.get(number)
        who = "the target itself" if number == 0 else (one_line(entry.model) if entry else f"drafter {number}")
        parts.append(painter.origin(f"{who} {share}", number))
    return ", ".join(parts) or "nobody"

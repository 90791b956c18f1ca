"""Format the report of ``dsdp bench speed --apart`` as text.

That benchmark simulates a target and its drafters on separate machines. The functions take its JSON report.
"""

from __future__ import annotations

from typing import Any

from dsdplab.bench.spread import spread_text as format_quartiles
from reference_nodes.cli.output import table

MIN_CPU_SHARE = 0.9
"""If this process got less than this fraction of a CPU, the report warns that the machine was busy."""


def apart_text(found: dict[str, Any]) -> str:
    """Return the tables, with notes on how to read them."""
    header = ("target", "RTT", "speed-up (quartiles)", "least", "ms/token", "alone", "tokens/round", "rows", "accepted")
    rows = [
        (
            _label(result),
            f"{result['rtt_ms']:g} ms",
            format_quartiles(result["speedup"]),
            f"{result['speedup']['least']:g}",
            result["drafted_ms_per_token"]["median"],
            result["alone_ms_per_token"]["median"],
            result["tokens_per_round"],
            result["rows_per_forward"],
            result["acceptance"],
        )
        for result in _all_results(found)
    ]
    lines = [
        f"{found['model']}, {', '.join(found['draft_models'])}: decoding, each on one thread of a machine of its own",
        headline(found),
        "",
        table(header, rows),
        "",
        f"xN: {found['layers_times_note']}.",
        *classes_lines(found),
        *llamacpp_lines(found),
    ]
    if found["processor_share"] < MIN_CPU_SHARE:
        lines.append(
            f"note: this process got only {found['processor_share']:.0%} of a CPU; the results include cache and "
            "memory contention from other processes"
        )
    return "\n".join(lines)


def headline(found: dict[str, Any]) -> str:
    """Return a one-line summary for the first target size and round-trip time."""
    line = found["headline"]
    chat = "" if line["chat"] is None else f", chat {line['chat']:.2f}"
    first = f"the first token after {line['first_token_ms'] / 1e3:.2g} s"
    return f"{line['speedup']:.2f} times the target alone over all classes{chat}; {first}. {line['simulated']}"


def _all_results(found: dict[str, Any]) -> list[dict[str, Any]]:
    """Return one result per target size and round-trip time, then the sampled and history-drafter results."""
    return [*found["cells"], *found["cells_sampled"], *found["cells_remembering"]]


def _label(result: dict[str, Any]) -> str:
    """Return a result's label: the layer multiplier, and any temperature or size of the drafter's history."""
    if "earlier_tokens" in result:
        return f"x1, remembering {result['earlier_tokens']} tokens"
    return f"x{result['layers_times']}" + (f", T = {result['temperature']:g}" if result["temperature"] else "")


def classes_lines(found: dict[str, Any]) -> list[str]:
    """Return a table of medians by prompt class, if there is more than one class."""
    classes = [kind for kind in found["cells"][0]["speedup_by_class"] if kind != "all"]
    if not classes:
        return []
    rows = [
        (
            f"{_label(result)}, {result['rtt_ms']:g} ms",
            *(result["speedup_by_class"].get(kind, "-") for kind in classes),
        )
        for result in _all_results(found)
    ]
    first = found["cells"][0]
    rows.append(("ms/token, first line", *(first["ms_per_token_by_class"][kind] for kind in classes)))
    rows.append(("first token, s", *(round(first["first_token_ms_by_class"][kind] / 1e3, 2) for kind in classes)))
    return ["", table(("speed-up", *classes), rows)]


def llamacpp_lines(found: dict[str, Any]) -> list[str]:
    """Return the comparison with llama.cpp on the target's machine."""
    baseline = found["llamacpp"]
    if baseline is None:
        return [f"note: {found['missing']}"] if found["missing"] else []
    rows = [(name, format_quartiles(mode["ms_per_token"])) for name, mode in baseline["modes"].items()]
    ratios = ", ".join(f"{kind} {value:g}" for kind, value in found["over_llamacpp"].items())
    return [
        "",
        table((f"on the target's machine ({baseline['weights']} weights)", "ms/token (quartiles)"), rows),
        f"tokens per second over llama.cpp's best, target x1: {ratios}",
    ]


def mismatch_warning(found: dict[str, Any]) -> str:
    """Return a warning if any stream differed from the target's output without drafts, or else ""."""
    where = ", ".join(
        f"{_label(result)} at {result['rtt_ms']:g} ms: {result['prompts'] - result['same_text']} of {result['prompts']}"
        for result in _all_results(found)
        if result["same_text"] < result["prompts"]
    )
    return f"NOT THE SAME TEXT as the target alone ({where}); the speeds above mean nothing" if where else ""

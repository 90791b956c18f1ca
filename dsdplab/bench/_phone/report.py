"""Build the ``--json`` report of ``dsdp bench phone``, and format it as text.

The benchmark measures how much a browser tab that drafts speeds up a server. It does so with the tab as the only
drafter, and in addition to the server's local drafter.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from dsdplab.bench._phone.replay import Setting
from dsdplab.bench._phone.steps import NATIVE, POSITIONS, PROMPT, Times
from dsdplab.bench._simulated_cluster import TimedResponse
from dsdplab.bench.spread import by_class, spread_text
from dsdplab.bench.spread import spread as quartiles
from dsdpmodels.browser import Image
from dsdproto.wire.messages import Contract
from reference_nodes.cli.output import table
from reference_nodes.errors import UsageError
from reference_nodes.text.response.session_stats import Generation

SIMULATED = (
    "Speedups are simulated. The state machines of real nodes run on a simulated clock, which advances by the measured "
    "times of target forward passes and draft tokens. Outputs and drafts come from the real models. The "
    "tab is Chromium on this machine, not a phone. Links have no jitter. The "
    "server's local drafter has a dedicated core, and does not slow down the target."
)

Replays = Mapping[Setting, Sequence[TimedResponse]]


def summarize_steps(times: Mapping[str, Times], kind: str, image: Image) -> dict[str, Any]:
    """Summarize token times, with ratios per repetition. ``kind`` is the WebAssembly module that the web UI picks."""
    native = times[NATIVE]
    engines: dict[str, dict[str, Any]] = {}
    for name, engine_times in times.items():
        engines[name] = {
            "draft_token_ms": _ms(engine_times.draft_token),
            "prompt_token_ms": _ms(engine_times.prompt_token),
        }
        if name != NATIVE:
            engines[name] |= {
                "draft_token_over_native": quartiles(_ratios(engine_times.draft_token, native.draft_token)),
                "prompt_token_over_native": quartiles(_ratios(engine_times.prompt_token, native.prompt_token)),
                "module_bytes": len(image.module(name)),
            }
    return {
        "module": kind,
        **{name: engines[kind][name]["median"] for name in ("draft_token_over_native", "prompt_token_over_native")},
        "engines": engines,
        "weights_bytes": image.manifest["bytes"],
        "memory_bytes": image.manifest["memory"],
    }


def summarize_replays(replays: Replays, rtts: Sequence[float], kinds: Sequence[str]) -> dict[str, Any]:
    """Summarize the replays. ``kinds`` are the prompt classes. Raises UsageError if no response can be timed."""
    no_drafts, local_only = replays[Setting()], replays[Setting(native=True)]
    tab_only = {f"{rtt:g}": _compare_speed(replays[Setting(rtt)], no_drafts, kinds) for rtt in rtts}
    tab_and_local = {f"{rtt:g}": _compare_speed(replays[Setting(rtt, native=True)], local_only, kinds) for rtt in rtts}
    return {
        "speedup_apart": {rtt: cell["speedup"]["median"] for rtt, cell in tab_only.items()},
        "tokens_per_round": {rtt: cell["tokens_per_round"] for rtt, cell in tab_only.items()},
        # A median would hide a slowdown that affects only some responses.
        "speed_beside_own_drafter": {rtt: cell["speedup_overall"] for rtt, cell in tab_and_local.items()},
        "simulated": SIMULATED,
        "replays": {
            "target_alone": _compare_speed(no_drafts, no_drafts, kinds),
            "tab": tab_only,
            "own_drafter": _compare_speed(local_only, no_drafts, kinds),
            "tab_beside_own_drafter": tab_and_local,
        },
    }


def _compare_speed(
    answers: Sequence[TimedResponse], baseline: Sequence[TimedResponse], kinds: Sequence[str]
) -> dict[str, Any]:
    """Return decoding speed relative to ``baseline``: the same responses with one drafter fewer."""
    # A response that arrived in one block has no inter-token time.
    timed = [
        index for index in range(len(kinds)) if answers[index].seconds_per_token and baseline[index].seconds_per_token
    ]
    if not timed:
        raise UsageError(
            "every response arrived all at once, so decoding speed cannot be measured; request longer ones"
        )
    token_s, baseline_token_s = ([each[index].seconds_per_token for index in timed] for each in (answers, baseline))
    ratios, lengths = _ratios(baseline_token_s, token_s), [len(answers[index].tokens) for index in timed]
    return {
        "prompts": len(timed),
        "speedup": quartiles(ratios) | {"least": round(min(ratios), 3)},
        "speedup_overall": round(statistics.fmean(baseline_token_s, lengths) / statistics.fmean(token_s, lengths), 3),
        "speedup_by_class": by_class([kinds[index] for index in timed], ratios),
        "ms_per_token": _ms(token_s),
        "first_token_ms": _ms([response.figures["ttft_s"] or 0.0 for response in answers]),
        "tokens_per_round": round(
            statistics.fmean(response.figures["tokens_per_round"] or 0.0 for response in answers), 3
        ),
    }


def compare_outputs(
    replays: Replays,
    recorded: Sequence[tuple[int, ...]],
    contracts: Sequence[Contract],
    drafted: Sequence[Generation],
    alone: Sequence[tuple[int, ...]],
) -> dict[str, Any]:
    """Check that the replays equal ``recorded``, and that the real tab's responses equal the target's ``alone``."""
    same = [
        tuple(one.tokens) == text for answers in replays.values() for one, text in zip(answers, recorded, strict=True)
    ]
    texts = {"replayed": {"answers": len(same), "same_text": sum(same)}}
    for name, sampled in (("greedy", False), ("sampled", True)):
        some = [at for at, contract in enumerate(contracts) if bool(contract.sampling.temperature) == sampled]
        texts[name] = {
            "answers": len(some),
            "same_text": sum(tuple(drafted[at].tokens) == alone[at] for at in some),
            "tokens": sum(len(drafted[at].tokens) for at in some),
            "accepted": sum(drafted[at].accepted for at in some),
        }
    return {"texts": texts, "identical": not faults(texts)}


def faults(texts: Mapping[str, Mapping[str, int]]) -> list[str]:
    """Return one sentence for each reason why ``identical`` is false."""
    found = []
    for name, counts in texts.items():
        if differ := counts["answers"] - counts["same_text"]:
            found.append(f"NOT THE SAME TEXT as the target alone: {differ} of {counts['answers']} {name} answers")
        if counts.get("accepted") == 0:
            found.append(f"no draft of the tab was accepted in the {name} answers, so their text proves nothing")
    return found


def _ms(seconds: Sequence[float]) -> dict[str, float]:
    return quartiles([1e3 * each for each in seconds])


def _ratios(some: Sequence[float], others: Sequence[float]) -> list[float]:
    return [one / other for one, other in zip(some, others, strict=True)]


def phone_text(found: Mapping[str, Any]) -> str:
    """Format the report as text, with quartiles in parentheses."""
    columns = ("draft_token_ms", "draft_token_over_native", "prompt_token_ms", "prompt_token_over_native")
    steps = [
        (name, *(spread_text(each[key]) if key in each else "" for key in columns), each.get("module_bytes", ""))
        for name, each in found["engines"].items()
    ]
    replays, texts = found["replays"], found["texts"]
    cells = {
        "nobody": replays["target_alone"],
        **{f"the tab, {rtt} ms": cell for rtt, cell in replays["tab"].items()},
        "the server's own": replays["own_drafter"],
        **{f"that and the tab, {rtt} ms *": cell for rtt, cell in replays["tab_beside_own_drafter"].items()},
    }
    speeds = [
        (
            name,
            spread_text(cell["speedup"]),
            cell["speedup"]["least"],
            cell["speedup_overall"],
            cell["ms_per_token"]["median"],
            cell["tokens_per_round"],
        )
        for name, cell in cells.items()
    ]
    lines = [
        f"{found['draft_model']} on one thread, positions {PROMPT} to {POSITIONS}; processor time, median (quartiles)",
        table(("engine", "draft token, ms", "over native", "prompt token, ms", "over native", "module, bytes"), steps),
        f"A tab downloads {found['weights_bytes'] / 1e6:.0f} MB of weights, and its module uses "
        f"{found['memory_bytes'] / 1e6:.0f} MB of memory.",
        "",
        f"{found['model']}: {found['prompts']} questions, at most {found['max_tokens']} tokens, greedy; "
        f"the tab has the {found['module']} module",
        table(("who drafts, round trip", "speed-up", "least", "overall", "ms/token", "tokens/round"), speeds),
        "* over the server with its own drafter",
        found["simulated"],
        "",
        *(
            f"The real tab, {name}: {each['same_text']} of {each['answers']} answers are the target's own; it drafted "
            f"{each['accepted']} of their {each['tokens']} tokens."
            for name in ("greedy", "sampled")
            for each in [texts[name]]
        ),
    ]
    return "\n".join(lines)

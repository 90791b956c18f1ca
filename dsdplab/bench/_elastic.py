"""``dsdp bench elastic``: the load rises fourfold and falls again, while an autoscaler follows the leader's metric.

Each user sends the next request as soon as the previous response ends. *Time per token* is the mean gap between a
user's tokens, averaged over the users. Every stream is compared with the target's output without drafts. The target
is the synthetic test model TM-1, and sessions share no cached prefixes.
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

import trio

from dsdplab.bench._elastic_fleet import LEADER, POLL_INTERVAL_S, SCALE_DOWN_DELAY_S, open_fleet
from dsdplab.bench.alone import decode_alone as decode_without_drafts
from dsdplab.bench.cluster import shortened
from dsdplab.bench.failover import Run as StreamRecord
from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import vocabulary_of
from dsdpmodels.tm1 import tm1_target
from dsdproto.roles.client import NOBODY as NO_PREFIX_SHARING
from dsdproto.roles.client import Committed
from dsdproto.sampling import SamplingParameters
from dsdproto.wire.messages import Contract
from reference_nodes.cli.asking import ask_status
from reference_nodes.cli.output import figures, table
from reference_nodes.client import SessionFailed, end_session, make_contract, open_session
from reference_nodes.display.progress import say
from reference_nodes.node import Node

TEST_MODEL_OPTIONS = "v=4096,s=7"
"""Vocabulary size and seed of the test model."""
LOAD_FACTOR = 4
"""Factor by which the number of users grows during the high-load phase."""
PROMPT_TOKENS = 8
"""Prompt length in tokens."""
RECOVERY_FACTOR = 1.3
"""Time per token counts as recovered once it is within this factor of its low-load value."""
SAMPLE_INTERVAL_S = 2.0
"""Seconds covered by one row of the time series."""


@dataclass(slots=True)
class User:
    """A simulated user who sends requests from ``begin`` to ``end`` (seconds since the start of the run)."""

    begin: float
    end: float
    streams: list[tuple[Contract, StreamRecord]] = field(default_factory=list)
    """The user's responses, each with the contract whose complete output it must equal."""

    def gaps(self, since: float, until: float) -> list[float]:
        """Return the inter-token gaps, in seconds, that ended in this interval."""
        pairs = (pair for _, run in self.streams for pair in itertools.pairwise(run.times))
        return [late - early for early, late in pairs if since <= late < until]


async def bench_elastic(args: argparse.Namespace, folder: Path, logs: Path) -> dict[str, Any]:
    """Run the benchmark inside its namespaces and return the ``--json`` report. Raises ChildFailed."""
    model = f"tm-1:{TEST_MODEL_OPTIONS}@{args.device}"
    rise, fall, end = itertools.accumulate((args.quiet, args.high, args.after))
    users = [User(0.0, end) for _ in range(args.users)] + [
        User(rise, fall) for _ in range((LOAD_FACTOR - 1) * args.users)
    ]
    series: list[dict[str, Any]] = []
    load = os.getloadavg()[0]
    say("starting a DNS server, a leader and its first verifier")
    async with open_fleet(model, folder, logs) as (fleet, client):
        say(f"{args.users} users, rising to {len(users)} from {rise:g} s to {fall:g} s; the run ends at {end:g} s")
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            for number, user in enumerate(users):
                nursery.start_soon(
                    _run_user, client, user, start, args.max_tokens, random.Random(f"{args.seed}/{number}")
                )
            while (at := SAMPLE_INTERVAL_S * (len(series) + 1)) <= end:
                await trio.sleep_until(start + at)
                series.append({"at_s": at, "needed": fleet.needed, "verifiers": fleet.linked})
        assert client.identity is not None
        moved = (await ask_status(LEADER, client.identity))["leader"]["changeovers"]
    for row in series:
        row["ms_per_token"] = time_per_token(users, row["at_s"] - SAMPLE_INTERVAL_S, row["at_s"])
    low_load_ms = time_per_token(users, rise / 4, rise)
    high_load_rows = [(row["at_s"] - rise, row["ms_per_token"]) for row in series if rise < row["at_s"] <= fall]
    recovery_s = None if low_load_ms is None else recovery_time(high_load_rows, RECOVERY_FACTOR * low_load_ms)
    return {
        "model": model,
        "users": [args.users, len(users)],
        "max_tokens": args.max_tokens,
        "seed": args.seed,
        "rise_s": rise,
        "fall_s": fall,
        "autoscaler": {"period_s": POLL_INTERVAL_S, "calm_s": SCALE_DOWN_DELAY_S},
        "load_average": [round(load, 2), round(os.getloadavg()[0], 2)],
        "ms_per_token": {
            "quiet": low_load_ms,
            "at_the_rise": max((ms for _, ms in high_load_rows if ms is not None), default=None),
            "scaled": None if recovery_s is None else time_per_token(users, rise + recovery_s, fall),
            "after": time_per_token(users[: args.users], fall, end),
        },
        "within": RECOVERY_FACTOR,
        "back_after_s": recovery_s,
        "longest_gap_s": round(max((gap for user in users for gap in user.gaps(0.0, end)), default=0.0), 3),
        "sessions_moved": moved,
        "verifiers": {
            "most": max(row["verifiers"] for row in series),
            "at_the_end": series[-1]["verifiers"],
            "startup_s": [round(each, 1) for each in fleet.startups],
            "drain_s": [round(each, 1) for each in fleet.drains],
        },
        **_compare_outputs(users),
        "series": series,
    }


async def _run_user(client: Node, user: User, start: float, max_tokens: int, rng: random.Random) -> None:
    """Send requests back to back. Stop the response that is still in progress at ``user.end``."""
    vocabulary, sampling = vocabulary_of(locate(f"tm-1:{TEST_MODEL_OPTIONS}")), SamplingParameters.from_floats(0.8)
    await trio.sleep_until(start + user.begin + rng.random())
    while trio.current_time() < start + user.end:
        prompt, length = (
            rng.choices(range(vocabulary[0]), k=PROMPT_TOKENS),
            rng.randint(-(-max_tokens // 2), max_tokens),
        )
        contract = make_contract(vocabulary, prompt, max_tokens=length, sampling=sampling, seed=rng.getrandbits(32))
        run, stopped = StreamRecord("", 0), False
        try:
            async with open_session(client, contract, max_drafters=0, domain=NO_PREFIX_SHARING) as session:
                async for item in session:
                    if isinstance(item, Committed):
                        run.blocks.append((item.position - PROMPT_TOKENS, item.tokens))
                        run.times.append(trio.current_time() - start)
                        if run.times[-1] >= user.end and not stopped:
                            stopped = True
                            await end_session(client, session)
        except SessionFailed as failure:
            run.failure = str(failure)
            await trio.sleep(1.0)
        if stopped:
            contract = shortened(contract, run.blocks[-1][0] + len(run.blocks[-1][1]))
        user.streams.append((contract, run))


def time_per_token(users: list[User], since: float, until: float) -> float | None:
    """Return the mean time per token in milliseconds, or None if no token arrived in this interval."""
    means = [fmean(gaps) for user in users if (gaps := user.gaps(since, until))]
    return round(1000 * fmean(means), 1) if means else None


def recovery_time(rows: list[tuple[float, float | None]], limit_ms: float) -> float | None:
    """Return the time in seconds after which time per token stays at or below ``limit_ms``, or None if it never does.

    :param rows: the end time and the time per token of each row.
    """
    slow = [at for at, ms in rows if ms is None or ms > limit_ms]
    return None if not rows or rows[-1][0] in slow else max(slow, default=0.0)


def _compare_outputs(users: list[User]) -> dict[str, Any]:
    target, streams = tm1_target(TEST_MODEL_OPTIONS), [each for user in users for each in user.streams]
    found = [run.compare(decode_without_drafts(target, contract).tokens) for contract, run in streams]
    return {
        "streams": len(streams),
        "tokens": sum(len(tokens) for _, run in streams for _, tokens in run.blocks),
        **{key: sum(each[key] for each in found) for key in ("lost", "repeated", "changed")},
        "failures": [run.failure for _, run in streams if run.failure],
    }


def elastic_text(found: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = [(f"{row['at_s']:g}", row["needed"], row["verifiers"], row["ms_per_token"]) for row in found["series"]]
    delay, ms_per_token = found["back_after_s"], found["ms_per_token"]
    summary = {
        "ms a token": ", ".join(
            f"{ms} {when.replace('_', ' ')}" for when, ms in ms_per_token.items() if ms is not None
        ),
        f"back within {found['within']} of quiet": "never" if delay is None else f"{delay:g} s after the rise",
        "longest gap in a stream": f"{found['longest_gap_s']} s; {found['sessions_moved']} sessions moved",
        "tokens": "{tokens} in {streams} streams: {lost} lost, {repeated} repeated, {changed} changed".format(**found),
        "streams that failed": "; ".join(found["failures"]) or "none",
    }
    title = "{model}: {users[0]} users, and {users[1]} from {rise_s:g} s to {fall_s:g} s".format(**found)
    return f"{title}\n\n{table(('s', 'needed', 'verifiers', 'ms a token'), rows)}\n\n{figures(summary)}"

"""The second part of ``dsdp bench speed --live --scaling``: whole HTTP responses on emulated home networks.

Each condition starts a new cluster with ``dsdp up`` and ``dsdp up TOKEN``. It takes turns with a single machine,
request by request, so that a drift of this computer's speed affects both.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from math import sqrt
from pathlib import Path
from typing import Any

import trio

from dsdplab.bench._emulated_hosts import Host, LinkShape, linked, open_host, throttled
from dsdplab.bench._live import until_idle
from dsdplab.bench._mix import HELD_OUT
from dsdplab.bench._scaling import POLL_S, USERS, split_cores
from dsdplab.bench._up_cluster import DSDP, Started, start_machine, wait_for_event
from dsdplab.bench.http_client import ChatConnection
from dsdpmodels.files.models_store import locate_text
from reference_nodes.cli.output import table
from reference_nodes.control.probing import first_draft
from reference_nodes.display.progress import say
from reference_nodes.text.models.fetching import ensure_model
from reference_nodes.text.prompt_files import Prompt

Chat = list[dict[str, str]]
URL = "http://127.0.0.1:7180"
LOAD_TIMEOUT_S = 120.0
"""For the second machine to load the target. If it does not, it is measured as a drafter."""
PROBE_S = 8.0
"""For the machines to time each other after that. The baseline uses the same core, and each would slow the other."""
WARM_UP_PROMPT = "Explain in a paragraph why leaves change color in autumn."
FOLLOW_UP = "Which part of that text would you change first, and why?"
FIRST, SHORT, DOCUMENT, CONCURRENT = "first request", "short questions", "document", "four users"
"""Workload names, which are the columns of the report."""
ETHERNET = LinkShape(1e9, 0.0005)


@dataclass(frozen=True, slots=True)
class Condition:
    title: str
    link: LinkShape = ETHERNET
    first_share: float = 1.0
    """processor share of the first machine, also when it is alone"""
    second_share: float = 1.0
    """processor share of the second machine, from the middle of a response on"""
    concurrent: bool = False


CONDITIONS = {
    "ethernet": Condition("1 Gbit/s, 0.5 ms", concurrent=True),
    "wifi": Condition("100 Mbit/s, 5 ms with jitter", LinkShape(1e8, 0.005, 0.004), concurrent=True),
    "narrow": Condition("1 Mbit/s", LinkShape(1e6, 0.005)),
    "distant": Condition("250 ms", LinkShape(1e9, 0.25)),
    "busy": Condition("a tenth of its CPU", second_share=0.1),
    "faster": Condition("twice as fast", first_share=0.5),
}


@dataclass(frozen=True, slots=True)
class Workload:
    model: str
    questions: Sequence[Chat]
    document: Chat
    """the first turn of a long conversation; empty for none"""
    max_tokens: int


def prepare(model: str, prompts: Sequence[Prompt], max_tokens: int) -> Workload:
    """Return the workload, and download its models, because emulated hosts cannot reach the hub. Raises ModelError."""
    ensure_model(model)
    first_draft(model)
    chats = [
        [{"role": role, "content": text} for role, text in each.messages or [("user", each.text)]] for each in prompts
    ]
    # The suite's long prompt has 4,096 tokens: a list, and then a question.
    *lines, question = HELD_OUT.prompts()[12].text.splitlines()
    document = "\n".join([*lines[: len(lines) // 2], "", question])
    return Workload(model, chats, [{"role": "user", "content": document}], max_tokens)


@dataclass(slots=True)
class _Cluster:
    """One or two machines, and what was measured on them."""

    folder: Path
    program: Sequence[str]
    host: Host
    machines: list[Started] = field(default_factory=list)
    seconds: dict[str, list[float]] = field(default_factory=dict)
    texts: list[str] = field(default_factory=list)

    async def start(self, stack: AsyncExitStack, host: Host, *options: str) -> None:
        number = len(self.machines)
        command = [*host.prefix, "env", "HF_HUB_OFFLINE=1", *self.program, "up", *options, "--json"]
        machine = start_machine(self.folder / str(number), split_cores()[number], command)
        self.machines.append(await stack.enter_async_context(machine))
        await wait_for_event(*self.machines[number], "ready")

    async def ask(self, name: str, chats: Sequence[Chat], max_tokens: int) -> None:
        """Send ``chats`` at the same time, and record the mean time of their responses."""
        results: dict[int, tuple[str, float]] = {}
        fields: dict[str, Any] = {"max_tokens": max_tokens, "temperature": 0}
        if name == CONCURRENT:  # They repeat the short questions, which must not be cached.
            fields["cache_salt"] = name

        async def user(number: int) -> None:
            async with ChatConnection(URL) as connection:
                text = (await connection.ask(messages=chats[number], **fields)).text
            results[number] = text, time.perf_counter() - begin

        begin = time.perf_counter()
        with self.host.entered():
            async with trio.open_nursery() as nursery:
                for number in range(len(chats)):
                    nursery.start_soon(user, number)
        self.texts += [results[number][0] for number in range(len(chats))]
        self.seconds.setdefault(name, []).append(sum([seconds for _, seconds in results.values()]) / len(chats))

    def second_verifies(self) -> bool:
        lines = self.machines[1][1].read_bytes().split(b"\n")[:-1]
        return any("verifier" in json.loads(line).get("roles", ()) for line in lines if line.startswith(b'{"event"'))

    async def status(self) -> str:
        environment = os.environ | {"DSDP_HOME": str(self.folder / "0")}
        command = [*self.host.prefix, *self.program, "status"]
        return (await trio.run_process(command, env=environment, capture_stdout=True, check=False)).stdout.decode()


async def bench_condition(name: str, work: Workload, folder: Path, against: str | None = None) -> dict[str, Any]:
    """Compare two machines with one under a condition. Raises ChildFailed, NoAnswer.

    :param against: another version's ``dsdp`` program, whose two machines take turns with the others.
    """
    condition = CONDITIONS[name]
    say(f"measuring with an emulated second machine: {condition.title}")
    async with AsyncExitStack() as stack:
        clusters = []
        for number, program in enumerate([DSDP, DSDP, *([(against,)] if against else [])]):
            host = stack.enter_context(open_host(1, condition.link.mtu))
            cluster = _Cluster(folder / f"{name}-{number}", program, host)
            await cluster.start(stack, host, "--model", work.model)
            stack.enter_context(throttled(cluster.machines[0][0].pid, condition.first_share))
            await cluster.ask("warm-up", [[{"role": "user", "content": WARM_UP_PROMPT}]], work.max_tokens)
            clusters.append(cluster)
        single, *pairs = clusters
        await _run_on_each([single], SHORT, work.questions[:1], work)
        for pair in pairs:
            await _join(stack, pair, condition, work)
        with ExitStack() as load:
            await _measure(clusters, condition, work, load)
            status = await pairs[0].status()
        return {
            "condition": name,
            "speedups": _speedups(single, pairs[0]),
            "against": _speedups(single, pairs[1]) if against else None,
            "seconds": [cluster.seconds for cluster in clusters],
            "second_verifies": pairs[0].second_verifies(),
            "identical": all(pair.texts == single.texts for pair in pairs),
            "status": status,
        }


async def _join(stack: AsyncExitStack, pair: _Cluster, condition: Condition, work: Workload) -> None:
    """Add the second machine, ask the first question at once, and wait for the machine to load the target."""
    host = stack.enter_context(open_host(2, condition.link.mtu))
    stack.enter_context(linked(pair.host, host, condition.link))
    token = (await wait_for_event(*pair.machines[0], "token"))["token"]
    # A simulated device (tm-1@...) is not part of the name that the cluster passes on to the second machine.
    await pair.start(stack, host, token, *["--model", work.model] * bool(locate_text(work.model).device))
    await pair.ask(SHORT, work.questions[:1], work.max_tokens)
    with trio.move_on_after(LOAD_TIMEOUT_S):
        while not pair.second_verifies():
            await trio.sleep(POLL_S)
        await trio.sleep(PROBE_S)


async def _measure(clusters: Sequence[_Cluster], condition: Condition, work: Workload, load: ExitStack) -> None:
    single = clusters[0]

    async def slow_down(pair: _Cluster) -> None:
        await trio.sleep(single.seconds[SHORT][-1] / 3)
        load.enter_context(throttled(pair.machines[1][0].pid, condition.second_share))

    for question in work.questions[1:2]:
        for cluster in clusters:
            await until_idle()
            async with trio.open_nursery() as nursery:
                if cluster is not single:
                    nursery.start_soon(slow_down, cluster)
                await cluster.ask(SHORT, [question], work.max_tokens)
    for question in work.questions[2:]:
        await _run_on_each(clusters, SHORT, [question], work)
    if work.document:
        await _run_on_each(clusters, DOCUMENT, [work.document], work)
        turn = [{"role": "assistant", "content": single.texts[-1]}, {"role": "user", "content": FOLLOW_UP}]
        await _run_on_each(clusters, DOCUMENT, [work.document + turn], work)
    for start in range(0, len(work.questions) - USERS + 1, USERS) if condition.concurrent else ():
        await _run_on_each(clusters, CONCURRENT, work.questions[start : start + USERS], work)


async def _run_on_each(clusters: Sequence[_Cluster], name: str, chats: Sequence[Chat], work: Workload) -> None:
    for cluster in clusters[:: -1 if len(clusters[0].seconds.get(name, ())) % 2 else 1]:
        await until_idle()
        await cluster.ask(name, chats, work.max_tokens)


def _speedups(single: _Cluster, pair: _Cluster) -> dict[str, dict[str, float | None]]:
    names = [name for name in (SHORT, DOCUMENT, CONCURRENT) if name in single.seconds]
    found = {FIRST: speedup_of(single.seconds[SHORT][:1], pair.seconds[SHORT][:1])}
    return found | {name: speedup_of(single.seconds[name], pair.seconds[name]) for name in names}


def speedup_of(alone: Sequence[float], pair: Sequence[float]) -> dict[str, float | None]:
    """Return the ratio of the total times, and its standard error if there are at least four requests."""
    speedup = sum(alone) / sum(pair)
    count = len(pair)
    squares = sum([(one - speedup * two) ** 2 for one, two in zip(alone, pair, strict=True)])
    error = round(sqrt(squares * count / (count - 1)) / sum(pair), 3) if count >= 4 else None
    return {"speedup": round(speedup, 3), "error": error}


def conditions_text(results: Sequence[dict[str, Any]]) -> str:
    """Return the results of :func:`bench_condition` as a table."""

    def cell(found: dict[str, float] | None) -> str:
        if found is None:
            return "-"
        return f"{found['speedup']:.2f}" + ("" if found["error"] is None else f" +/- {found['error']:.2f}")

    names = FIRST, SHORT, DOCUMENT, CONCURRENT
    rows = []
    for result in results:
        titles = CONDITIONS[result["condition"]].title, "the same, with the other program"
        for title, speedups in zip(titles, (result["speedups"], result["against"])):
            if speedups is not None:
                rows.append((title, *[cell(speedups.get(name)) for name in names]))
    same = "All texts are identical." if all(result["identical"] for result in results) else "THE TEXTS DIFFER."
    note = "Speedup of whole HTTP responses, two machines over one, with its standard error. The links are emulated."
    return f"{table(('second machine', *names), rows)}\n\n{note} {same}"

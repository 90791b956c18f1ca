"""``dsdp bench speed --live --scaling``: what a second machine adds for a long prompt and for concurrent users.

Both clusters are plain ``dsdp up``, and take turns. Requests have the defaults of ``dsdp run``, but no prefix cache.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from dsdplab.bench._live import until_idle
from dsdplab.bench._up_cluster import cores, open_up_cluster
from dsdplab.profile.measure import machine
from dsdpmodels.files.models_store import locate_text
from dsdproto.registry import Role
from dsdproto.roles.client import NOBODY as NO_PREFIX_SHARING
from dsdproto.roles.client import Waiting
from dsdproto.wire.messages import Contract
from dsdpsystem._processes import kill_all
from reference_nodes.about import agent
from reference_nodes.cli.leader import leader_status
from reference_nodes.cli.output import table
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError
from reference_nodes.local.terminal_output import plain
from reference_nodes.node import Node
from reference_nodes.text.request import FOLLOWERS
from reference_nodes.text.response.generation import WaitCallback, generate
from reference_nodes.text.response.session_stats import Generation

USERS = 4
REPEATS = 3
WARM_UP_QUESTIONS = 2
JOIN_TIMEOUT_S = 300.0
"""For the second machine to measure itself and load the target."""
POLL_S = 1.0


@dataclass(frozen=True, slots=True)
class Cluster:
    """A client, and the node id of the first machine."""

    client: Node
    leader: bytes
    followers: int = FOLLOWERS
    """0 keeps a prompt on one machine (clause PF-5)"""

    async def ask(self, contract: Contract, news: WaitCallback | None = None) -> Generation:
        """Run one request. ``news`` is called with its progress while it waits for the first token."""
        return await generate(
            self.client, contract, leader=self.leader, domain=NO_PREFIX_SHARING, followers=self.followers, news=news
        )

    async def status(self) -> dict[str, Any]:
        (link,) = (link for link in await self.client.wait_for(Role.LEADER) if link.peer_id == self.leader)
        return await leader_status(link)

    async def first_token(self, contract: Contract, news: WaitCallback | None = None) -> tuple[Generation, int]:
        """Return the answer, and the positions of its prompt that the machines computed together."""
        await until_idle()
        before = (await self.status())["verifier"]["prefilled_with_others"]
        answer = await self.ask(contract, news)
        return answer, (await self.status())["verifier"]["prefilled_with_others"] - before

    async def throughput(self, requests: Sequence[Contract]) -> tuple[float, list[list[int]]]:
        """Return tokens per second, prefill included, and the answers. Each user takes the next question when done."""
        queue, answers = iter(enumerate(requests)), dict[int, list[int]]()

        async def user() -> None:
            for index, contract in queue:
                answers[index] = (await self.ask(contract)).tokens

        await until_idle()
        begin = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for _ in range(USERS):
                nursery.start_soon(user)
        seconds = time.perf_counter() - begin
        return sum(map(len, answers.values())) / seconds, [answers[index] for index in sorted(answers)]


def split_cores() -> tuple[list[int], list[int]]:
    """Return the CPUs of the two machines. Raises UsageError."""
    cpus = cores()
    if not (half := len(cpus) // 2):
        raise UsageError("this benchmark needs two cores, one for each machine. Unset OMP_NUM_THREADS if it is 1")
    return cpus[:half], cpus[half : 2 * half]


def describe(model: str) -> dict[str, Any]:
    """Return the fields of a report that say what was measured, and where."""
    return {"model": model, "version": agent(), "machine": machine(len(cores())), "cores": len(split_cores()[0])}


async def bench_scaling(
    model: str, requests: Sequence[Contract], long_request: Contract, folder: Path
) -> dict[str, Any]:
    """Compare two machines with one, each on half of the cores. Raises UsageError, ChildFailed."""
    first, second = split_cores()
    half = len(first)
    second_pids: list[int] = []
    options = ["--model", model]
    # A simulated device (tm-1@...) is not part of the name that the cluster passes on to the second machine.
    join_options = options if locate_text(model).device else []
    say(f"starting a one-machine and a two-machine cluster to compare, with {half} core(s) per machine")
    async with (
        open_up_cluster(folder / "one", [first], options) as single,
        open_up_cluster(
            folder / "two", [first, second], options, joined=second_pids, join_options=join_options
        ) as pair,
    ):
        clusters = Cluster(*single), (two := Cluster(*pair))
        await until_second_verifies(two)
        for cluster in clusters:
            for contract in requests[:WARM_UP_QUESTIONS]:
                await cluster.ask(contract)
        say(f"timing the prefill of a prompt of {len(long_request.prompt)} tokens")
        prefills = [await cluster.first_token(long_request) for cluster in clusters]
        say(f"measuring throughput with {USERS} concurrent users")
        runs = [[await cluster.throughput(requests) for cluster in clusters] for _ in range(REPEATS)]
        say("timing the long prompt again, with the second machine killed")

        def kill_halfway(waiting: Waiting | None) -> None:
            if second_pids and waiting is not None and 2 * waiting.computed >= len(long_request.prompt):
                kill_all(second_pids.pop())

        prefills.append(await two.first_token(long_request, kill_halfway))
    texts = [answers for pair in runs for _, answers in pair]
    return describe(model) | {
        "prompt_tokens": len(long_request.prompt),
        "first_token_s": [round(answer.first, 3) for answer, _ in prefills],
        "positions_together": [positions for _, positions in prefills],
        "killed": not second_pids,
        "users": USERS,
        "tokens_per_s": [[round(rate, 2) for rate, _ in pair] for pair in runs],
        "identical": all(each == texts[0] for each in texts) and len({tuple(each.tokens) for each, _ in prefills}) == 1,
    }


async def until_second_verifies(cluster: Cluster) -> None:
    """Wait until the second machine has loaded the target. Raises UsageError."""
    with trio.move_on_after(JOIN_TIMEOUT_S):
        while not any(link["targets"] for link in (await cluster.status()).get("links", ())):
            await trio.sleep(POLL_S)
        return
    raise UsageError(
        f"the second machine did not load the model within {JOIN_TIMEOUT_S:.0f} s. "
        "It loads a second copy only if the model fits into memory and is slow enough to benefit; "
        "try smollm2-1.7b:q4 on a CPU"
    )


def scaling_text(report: dict[str, Any]) -> str:
    """Return the report as a table."""
    alone, together, killed = report["first_token_s"]
    prompt = f"first token after {report['prompt_tokens']} tokens, s"
    fate = "second machine killed halfway" if report["killed"] else "too quick to kill the second machine"
    rows = [(prompt, alone, together, alone / together), (f"the same, {fate}", alone, killed, alone / killed)]
    rows += [(f"{report['users']} users, tokens/s", one, two, two / one) for one, two in report["tokens_per_s"]]
    cells = [(name, f"{one:.1f}", f"{two:.1f}", f"{ratio:.2f}") for name, one, two, ratio in rows]
    here = "{cpu}, {system}".format(**report["machine"])
    title = f"{plain(report['model'])}, {report['cores']} core(s) per machine, greedy; {report['version']} on {here}"
    same = "All texts are identical." if report["identical"] else "THE TEXTS DIFFER."
    note = "Two machines are two processes on separate cores, linked over loopback."
    return "\n".join([title, "", table(("", "one machine", "two machines", "speedup"), cells), "", f"{same} {note}"])

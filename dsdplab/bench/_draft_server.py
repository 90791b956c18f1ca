"""``dsdp bench draft-server``: a draft model behind a server, compared with the same model in a node."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import trio

from dsdplab.bench import _mix
from dsdplab.bench.alone import decode_side_by_side as decode_batch
from dsdplab.bench.cluster import contracts as make_contracts
from dsdplab.bench.cluster import open_bench as open_cluster
from dsdplab.bench.cluster import require_whole as check_cluster_intact
from dsdplab.bench.cluster import stream
from dsdplab.bench.llama_server import open_llama_server
from dsdpmodels.compute import ONE_THREAD, Compute
from dsdpmodels.loading import load_target
from dsdproto.wire.messages import Contract
from reference_nodes.cli.output import table
from reference_nodes.display.progress import Progress, say
from reference_nodes.errors import UsageError
from reference_nodes.runtime.executors import DraftExecutor, choices_at
from reference_nodes.runtime.offers import load_drafter
from reference_nodes.text.models.fetching import ensure_model
from reference_nodes.text.response.session_stats import Generation, ratio, summary
from reference_nodes.text.vocabulary import Vocabulary

SERVER_CONTEXT = 2048


def bench_draft_server(
    model: str, draft_model: str, url: str | None, num_prompts: int, max_tokens: int, temperature: float, threads: int
) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report. Raises UsageError, ModelError, BackendError.

    :param url: a server that runs ``draft_model``, or None to start llama.cpp's.
    """
    target = ensure_model(model)
    draft = ensure_model(draft_model, option="--draft-model")
    if target.path is None:
        raise UsageError(f"{model} has no tokenizer, which a draft server needs; choose another --model")
    if url is None and not draft.dense:
        raise UsageError(f"cannot start a server for {draft_model}; start one yourself and pass --url")
    vocabulary = Vocabulary(model)
    requests = make_contracts(vocabulary, _mix.HELD_OUT.prompts()[:num_prompts], max_tokens, temperature, seed=1)
    with ExitStack() as stack:
        say("starting the drafters")
        url = url or stack.enter_context(open_llama_server(draft, 1, SERVER_CONTEXT, threads=1))
        drafters = {
            "node": load_drafter(draft_model, model, say, ONE_THREAD).executor,
            "server": load_drafter(url, model, say).executor,
        }
        progress = Progress()
        responses = decode_batch(load_target(target, compute=Compute(threads=threads)), requests, progress)
        progress.finish()
        rates = {name: _acceptance_rate(drafter, requests, responses) for name, drafter in drafters.items()}
        live = trio.run(_generate, model, url, requests, threads)
    return {
        "model": vocabulary.name,
        "draft_model": draft.name,
        "temperature": temperature,
        "acceptance_rate": {name: round(rate, 4) for name, rate in rates.items()},
        "server_over_node": ratio(rates["server"], rates["node"]),
        "live": summary(live),
        "identical": [tuple(each.tokens) for each in live] == responses,
    }


def _acceptance_rate(
    drafter: DraftExecutor, requests: Sequence[Contract], responses: Sequence[tuple[int, ...]]
) -> float:
    """Return the share of positions where the drafter's first choice is the target's token.

    Unlike the counts of a live session, this does not depend on timing or on the size of the draft trees.
    """
    hits = []
    for contract, response in zip(requests, responses):
        for position, token in enumerate(response):
            choices = choices_at(drafter, (*contract.prompt, *response[:position]), contract, 1)
            hits.append(bool(choices) and choices[0].token == token)
    return sum(hits) / len(hits)


async def _generate(model: str, url: str, requests: Sequence[Contract], threads: int) -> list[Generation]:
    with tempfile.TemporaryDirectory(prefix="dsdp-logs-") as logs:
        async with open_cluster(model, [url], Path(logs), target_options=("--threads", str(threads))) as cluster:
            generations = [await stream(cluster, contract, drafters=1) for contract in requests]
            check_cluster_intact(cluster)
    return generations


def format_report(report: dict[str, Any]) -> str:
    """Format the report as text."""
    live = report["live"]
    lines = [
        f"{report['draft_model']} drafting for {report['model']} at temperature {report['temperature']:g}",
        table(("draft model in", "acceptance rate"), list(report["acceptance_rate"].items())),
        f"server over node: {report['server_over_node']}",
        f"In a cluster, the server drafted {live['accepted']} of {live['tokens']} tokens.",
        f"The texts are {'identical' if report['identical'] else 'NOT IDENTICAL'} to those of the target alone.",
    ]
    return "\n".join(lines)

"""``dsdp bench receipts``: check that every receipt verifies and all tampering is detected, and time the check.

A receipt is a verifier's signed record of a request and its tokens, which can be checked by running the model again.

Timing runs in this process after the cluster has stopped: the target decodes each response again, one token per forward
pass, and then checks its receipt. Both include the same prefill, so a second ratio excludes it.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import trio

from dsdplab.bench._receipt_tampering import CHANGES, broken_copy, is_rejected, signed, tamper
from dsdplab.bench._structured_requests import questions as structured_questions
from dsdplab.bench.cluster import contracts
from dsdplab.bench.cluster import open_bench as open_cluster
from dsdplab.bench.spread import spread as quartiles
from dsdplab.bench.spread import spread_text
from dsdplab.bench.structured import BASELINE_SESSION, CHAIN_LEADER, KILL_AT, SECOND_VERIFIER, decode_baseline
from dsdproto.roles.client import NOBODY as NO_PREFIX_SHARING
from dsdproto.roles.work import VerifyWork
from dsdproto.wire.messages import Contract
from reference_nodes.cli.local import LocalCluster, Member, draft_names
from reference_nodes.cli.output import table
from reference_nodes.display.progress import Progress, say
from reference_nodes.receipts import Receipt, check_signatures, replay
from reference_nodes.runtime.offers import LoadedTarget, load_verifier
from reference_nodes.text.default_prompts import questions
from reference_nodes.text.response.generation import generate
from reference_nodes.text.response.session_stats import ratio
from reference_nodes.text.vocabulary import Vocabulary
from reference_nodes.trust import create_identity, init_cluster
from reference_nodes.trust.receipt_signer import NodeNotary

CONDITIONS = ("chains", "trees", "verifier killed")
"""The conditions under which responses are generated: draft chains, draft trees, and a verifier failing mid-stream."""
TEMPERATURE = 0.8
"""Temperature of the sampled requests."""
WEIGHTS_EVERY = 25
"""One tampering attempt in this many changes a weight, which requires reloading the model."""


@dataclass(frozen=True, slots=True)
class Response:
    way: str
    receipt: Receipt


def make_requests(vocabulary: Vocabulary, target: LoadedTarget, count: int, args: argparse.Namespace) -> list[Contract]:
    """Return `count` requests: greedy, at T = 0.8, and a quarter with a schema if the target supports grammars."""
    engine = next((name for name in target.executor.grammars if name.startswith("llguidance/")), None)
    num_structured = count // 4 if engine else 0
    prompts = questions(count - num_structured)
    found = [
        contracts(vocabulary, [prompt], args.max_tokens, TEMPERATURE * (index % 2), args.seed + index)[0]
        for index, prompt in enumerate(prompts)
    ]
    if engine and num_structured:
        with_schema = structured_questions(vocabulary, engine, args.max_tokens, TEMPERATURE, args.seed)
        found += [each.contract for each in with_schema[:: len(with_schema) // num_structured][:num_structured]]
    return found


async def bench_receipts(args: argparse.Namespace, logs: Path) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report."""
    vocabulary = Vocabulary(args.model)
    target = await trio.to_thread.run_sync(load_verifier, args.model)
    num_per_condition = max(1, args.answers // len(CONDITIONS))
    with tempfile.TemporaryDirectory(prefix="dsdp-") as scratch:
        signer = _make_signer(Path(scratch))
        if args.alone:  # Generate in this process, without a cluster.
            answers = []
            for contract in make_requests(vocabulary, target, args.answers, args):
                text = await trio.to_thread.run_sync(decode_baseline, target.executor, contract)
                answers.append(Response("target alone", _local_receipt(contract, text.tokens, target, signer)))
        else:
            answers = await _collect_receipts(args, logs, make_requests(vocabulary, target, num_per_condition, args))
        report = await trio.to_thread.run_sync(_time_checks, answers, target)
        tries = await trio.to_thread.run_sync(_try_tampering, answers, target, signer, args, Path(scratch))
    return {"model": vocabulary.name, **report, "tries": tries}


def _make_signer(scratch: Path) -> NodeNotary:
    """Return a receipt signer with a fresh node identity, stored in the directory `scratch`."""
    authority = init_cluster(scratch / "cluster", "bench")
    return NodeNotary(create_identity(authority, scratch, "liar"))


def _local_receipt(contract: Contract, tokens: tuple[int, ...], target: LoadedTarget, signer: NodeNotary) -> Receipt:
    """Return the receipt that a verifier on this machine would have signed."""
    offer, authority = target.offer, signer.identity.authority
    made = Receipt(contract, tokens, offer.name, offer.profile or b"", offer.profile_text or "", (), authority)
    return signed(made, signer)


async def _collect_receipts(args: argparse.Namespace, logs: Path, requests: Sequence[Contract]) -> list[Response]:
    """Run every request in each of `CONDITIONS`, and return the receipts."""
    drafters = draft_names(args.drafters, args.model)
    leaders = [
        Member(CHAIN_LEADER, ("--roles", "leader", "--width", "1")),
        Member(SECOND_VERIFIER, ("--roles", "leader,verifier", "--model", args.model)),
    ]
    found: list[Response] = []
    async with open_cluster(args.model, drafters, logs, leaders) as cluster:
        chains = next(child for child in cluster.leaders if child.name == CHAIN_LEADER)
        progress = Progress()
        for condition, leader in zip(CONDITIONS, (cluster.id_of(chains), cluster.leader)):
            for number, contract in enumerate(requests):
                progress(condition, number, len(requests))
                done = await generate(cluster.node, contract, leader=leader, domain=NO_PREFIX_SHARING, receipt=True)
                assert done.receipt is not None
                found.append(Response(condition, done.receipt))
        progress.finish()
        found += await _run_with_failure(cluster, requests)
    return found


async def _run_with_failure(cluster: LocalCluster, requests: Sequence[Contract]) -> list[Response]:
    """Run all requests concurrently on two verifiers, and kill one after a quarter of the maximum tokens."""
    say("running all requests concurrently, and killing a verifier")
    second = next(child for child in cluster.leaders if child.name == SECOND_VERIFIER)
    total, received, found = sum(contract.max_tokens for contract in requests), 0, list[Response]()

    async def one(contract: Contract) -> None:
        def count(tokens: tuple[int, ...], origins: bytes) -> None:
            nonlocal received
            received += len(tokens)
            if received >= KILL_AT * total and second.process.poll() is None:
                second.process.kill()

        leader = cluster.leader
        done = await generate(cluster.node, contract, leader=leader, domain=NO_PREFIX_SHARING, receipt=True, show=count)
        assert done.receipt is not None
        found.append(Response(CONDITIONS[-1], done.receipt))

    async with trio.open_nursery() as nursery:
        for contract in requests:
            nursery.start_soon(one, contract)
    second.process.kill()
    await second.process.wait()
    cluster.children.forget(second)
    return found


def _time_checks(answers: Sequence[Response], target: LoadedTarget) -> dict[str, Any]:
    """Time decoding and checking for each response, alternately. `net_s` sums the two times without the prefill."""
    progress, same, num_multi_signer = Progress(), Counter[str](), 0
    decoding, checking, net_s = list[float](), list[float](), [0.0, 0.0]
    for number, answer in enumerate(answers):
        progress("checking", number, len(answers))
        target.executor.run(VerifyWork((), None, (BASELINE_SESSION,)))  # force a new prefill, as in the check
        decoded = decode_baseline(target.executor, answer.receipt.contract)
        begin = time.perf_counter()
        signers = check_signatures(answer.receipt)
        same[answer.way] += replay(answer.receipt, target) is None and decoded.tokens == answer.receipt.tokens
        checking.append(time.perf_counter() - begin)
        decoding.append(decoded.seconds)
        begin = time.perf_counter()
        replay(replace(answer.receipt, tokens=answer.receipt.tokens[:1]), target)
        net_s[0] += decoded.seconds - decoded.first
        net_s[1] += checking[-1] - (time.perf_counter() - begin)
        num_multi_signer += len(signers) > 1
    progress.finish()
    return {
        "answers": len(answers),
        "tokens": sum(len(answer.receipt.tokens) for answer in answers),
        "prompt_tokens": sum(len(answer.receipt.contract.prompt) for answer in answers),
        "same_fraction": ratio(sum(same.values()), len(answers)),
        "same": dict(same),
        "signed_by_several": num_multi_signer,
        "decoding_s": round(sum(decoding), 3),
        "checking_s": round(sum(checking), 3),
        "check_over_decoding": round(sum(checking) / sum(decoding), 3),
        "check_over_decoding_behind_prompt": round(net_s[1] / net_s[0], 3) if net_s[0] else None,
        "by_answer": quartiles([one / other for one, other in zip(checking, decoding)]),
    }


def _try_tampering(
    answers: Sequence[Response], target: LoadedTarget, signer: NodeNotary, args: argparse.Namespace, scratch: Path
) -> dict[str, dict[str, int]]:
    """Tamper with receipts, and return the attempts and detections for each kind of change."""
    rng, progress, found = random.Random(args.seed), Progress(), dict[str, dict[str, int]]()
    folder = target.files.path
    has_weights = folder is not None and any(folder.glob("*.safetensors"))
    for number in range(args.tries):
        progress("changing", number, args.tries)
        receipt = rng.choice(answers).receipt
        if has_weights and folder is not None and number % WEIGHTS_EVERY == WEIGHTS_EVERY - 1:
            what = "weight"
            with broken_copy(folder, scratch, rng) as copied:
                detected = is_rejected(receipt, load_verifier(str(copied)))
        else:
            what = CHANGES[number % len(CHANGES)]
            detected = is_rejected(tamper(receipt, what, rng, signer), target)
        counts = found.setdefault(what, {"tried": 0, "found": 0})
        counts["tried"] += 1
        counts["found"] += detected
    progress.finish()
    return found


def receipts_text(found: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = [(what, counts["tried"], counts["found"]) for what, counts in found["tries"].items()]
    lines = [
        f"{found['answers']} answers, {found['tokens']} tokens: {100 * found['same_fraction']:g} % check, "
        f"{found['signed_by_several']} signed by more than one verifier",
        f"decoding {found['decoding_s']:g} s, checking {found['checking_s']:g} s: "
        f"{found['check_over_decoding']:g} of it; by answer {spread_text(found['by_answer'])}; "
        f"without the prompt {found['check_over_decoding_behind_prompt']}",
    ]
    return "\n".join([*lines, "", table(("changed", "tried", "found"), rows)] if rows else lines)

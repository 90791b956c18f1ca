"""``dsdp bench state``: how soon another verifier can resume a session, by prefill, KV cache transfer, or both.

Two linked verifiers run on a simulated clock. Computation and per-message overhead take their measured time, as if each
verifier had its own machine. Only the link is simulated.

A second measurement is the time to first token when a shared system prompt is already cached.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any

from dsdplab.bench._state_prefixes import QUESTION_TOKENS, PrefixTimings, llamacpp_seconds, prefixes_text, questions_of
from dsdplab.bench.state_world import (
    NUM_COMPARED_ROWS,
    Target,
    VerifierCluster,
    cipher_cost,
    equal_rows,
    time_next_token,
)
from dsdplab.bench.takeover import contract_of
from dsdpmodels.files.models_store import ModelError
from dsdproto._testing import node_id
from dsdproto.registry import STATE_BLOCK
from dsdproto.wire.messages import Contract
from reference_nodes.assembly import form_of as kv_format_of
from reference_nodes.cli.output import table
from reference_nodes.display.progress import Progress
from reference_nodes.runtime.offers import load_verifier
from reference_nodes.text.vocabulary import Vocabulary


@dataclass(slots=True)
class Move:
    """Results of migrating a session to another verifier, for one context length, method and bandwidth."""

    context: int
    how: str
    """How the destination gets the KV cache: by prefill ("read"), by download ("fetch"), or by "both" at once."""
    gigabits: float | None
    """Link bandwidth in Gbit/s, or None if nothing is transferred."""
    seconds: list[float] = field(default_factory=list)
    """Seconds from ASSIGN to the first VERDICT, per run."""
    fetched: int = 0
    """Positions that were transferred instead of computed, in the last run."""
    bytes: int = 0
    """Bytes sent over the state connection in the last run."""
    rows: int = 0
    """Rows of logits that were compared."""
    equal: int = 0
    """Rows of logits that are bit-identical to those of the verifier that prefilled everything."""


@dataclass(slots=True)
class Pair:
    """Two instances of the target model. The source keeps its KV cache between migrations."""

    here: Target  # source
    there: Target  # destination
    cipher: float
    """Seconds to encrypt or decrypt one byte."""
    kept: set[Hashable] = field(default_factory=set)
    """Sessions cached by the first target."""

    def run(self, move: Move, contract: Contract) -> None:
        """Move a session from the first target to the second, which must prefill or transfer all of it."""
        self.there.fetches = move.how == "fetch"  # Wait for the transfer instead of prefilling meanwhile.
        cluster = VerifierCluster(move.gigabits or 1.0, self.cipher, {"here": self.here, "there": self.there})
        time_next_token(cluster, "here", contract)
        move.seconds.append(
            time_next_token(cluster, "there", contract, None if move.how == "read" else node_id("here"))
        )
        move.fetched, move.bytes = cluster.verifiers["there"].exchange.counters.adopted, cluster.world.state_bytes
        (first,), (second,) = [list(verifier.sessions) for verifier in cluster.verifiers.values()]
        self.kept.add(first)
        backends = self.here.loaded.backend, self.there.loaded.backend
        move.equal += equal_rows(backends, (first, second), contract.prompt)
        move.rows += NUM_COMPARED_ROWS
        backends[1].release(second)

    def forget(self) -> None:
        """Release the first target's cached sessions."""
        for key in self.kept:
            self.here.loaded.backend.release(key)


def bench_state(args: argparse.Namespace) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report. Raises ModelError, BackendError."""
    progress = Progress()
    progress("loading the model twice", 0, 1)
    source, destination = [Target(load_verifier(args.model)) for _ in range(2)]
    kv_format = kv_format_of(source.loaded)
    if kv_format is None:
        raise ModelError(f"{args.model} cannot export its KV cache: use tm-1, or a model on the built-in engine")
    pair, vocabulary = Pair(source, destination, cipher_cost()), Vocabulary(args.model)
    moves = []
    for context in args.context:
        moves.append(Move(context, "read", None))
        moves += [Move(context, how, rate) for rate in args.gigabits for how in ("fetch", "both")]
    contracts = {context: contract_of(vocabulary, context) for context in args.context}
    for number, move in enumerate(moves * args.runs):
        link = "" if move.gigabits is None else f", {move.gigabits:g} Gbit/s"
        progress(f"{move.context} tokens, {move.how}{link}", number, len(moves) * args.runs)
        pair.run(move, contracts[move.context])
    pair.forget()
    cases = [PrefixTimings(context, rate) for context in args.context for rate in args.gigabits]
    questions = {length: questions_of(contract_of(vocabulary, length + 2 * QUESTION_TOKENS)) for length in args.context}
    for number, case in enumerate(cases * args.runs):
        progress(f"system prompt of {case.context} tokens, {case.gigabits:g} Gbit/s", number, len(cases) * args.runs)
        case.run(source, destination, pair.cipher, questions[case.context])
    equal = sum([move.equal for move in moves]) + sum([case.equal for case in cases])
    compared = sum([move.rows for move in moves]) + sum([case.rows for case in cases])
    progress("llama.cpp", 0, 1)
    llamacpp_results = [llamacpp_seconds(vocabulary, questions[context], args.runs) for context in args.context]
    progress.finish()
    return {
        "model": args.model,
        "layout": kv_format.layout,
        "bytes_per_token": round(kv_format.block_bytes / STATE_BLOCK),
        "cipher_ns_per_byte": round(1e9 * pair.cipher, 3),
        "runs": args.runs,
        "logits_equal": equal / compared,
        "moves": [
            {
                "context": move.context,
                "how": move.how,
                "gigabits": move.gigabits,
                "seconds": round(statistics.median(move.seconds), 3),
                "worst": round(max(move.seconds), 3),
                "fetched": move.fetched,
                "bytes": move.bytes,
            }
            for move in moves
        ],
        "fronts": [case.document() for case in cases],
        "llamacpp": [other for other in llamacpp_results if other is not None],
    }


def state_text(found: dict[str, Any]) -> str:
    """Format the report as text."""
    head = ("context", "how", "Gbit/s", "seconds", "worst", "positions fetched", "MB")
    rows = [
        (
            move["context"],
            move["how"],
            "" if move["gigabits"] is None else f"{move['gigabits']:g}",
            f"{move['seconds']:.2f}",
            f"{move['worst']:.2f}",
            move["fetched"],
            f"{move['bytes'] / 1e6:.1f}",
        )
        for move in found["moves"]
    ]
    equal = f"{100 * found['logits_equal']:g} % of the logits compared are bit-identical"
    return (
        f"{found['model']}: {found['bytes_per_token']:,} bytes of state per token; {equal}; {found['runs']} run(s)\n\n"
        + table(head, rows)
        + "\n\n"
        + prefixes_text(found)
    )

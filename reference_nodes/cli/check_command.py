"""``dsdp check``: verify a receipt's signatures, and recompute its response on this machine."""

from __future__ import annotations

import argparse
import json
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dsdpmodels.compute import NO_BATCH_INVARIANCE
from dsdpmodels.disk import from_json
from dsdpmodels.files._text import read_text
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_compute, add_json, add_node, compute_of, home_of
from reference_nodes.display.progress import Progress, say
from reference_nodes.errors import UsageError
from reference_nodes.local.terminal_output import plain

if TYPE_CHECKING:
    from reference_nodes.receipts import Difference, Receipt, Signer
    from reference_nodes.runtime.offers import LoadedTarget
    from reference_nodes.text.vocabulary import Vocabulary

MARGIN_SCALE = 1 << 24
"""Fixed-point scale of a margin: this value is one bit when sampling, or one logit when decoding greedily."""


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "check",
        run,
        COMMANDS["check"],
        "Verify a response's receipt: check its certificates and signatures, then recompute the response on this "
        "machine, downloading the model if needed. Prints the prompt, the response and any constraints on it. The "
        "exit code is 0 if the model produces the same tokens under those constraints.",
        'dsdp run "Why is the sky blue?" --receipt sky.json\n'
        "dsdp check sky.json\n"
        "dsdp check sky.json --model ~/models/SmolLM2-135M-Instruct",
    )
    parser.add_argument("file", type=Path, metavar="FILE", help="receipt written by `dsdp run --receipt FILE`")
    parser.add_argument(
        "--model",
        "-m",
        metavar="MODEL",
        help="name or path of the model to recompute with (default: the name in the receipt)",
    )
    add_node(parser)
    add_compute(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.cli.receipt_report import content_lines, content_of, same_text
    from reference_nodes.receipts import BadReceipt, Receipt, check_profile, check_signatures, forced_tokens
    from reference_nodes.receipts.compute import compute_for
    from reference_nodes.runtime.offers import load_verifier
    from reference_nodes.text.models.fetching import ensure_model, read_vocabulary

    compute = replace(compute_of(args), draft_head=False)
    if not compute.batch_invariant:
        raise UsageError(f"checking a receipt needs bit-identical output; omit {NO_BATCH_INVARIANCE}")
    try:
        receipt = Receipt.parse(from_json(read_text(args.file)))
    except ValueError as error:
        raise BadReceipt(f"{args.file} is not valid JSON: {error}.") from error
    signers = check_signatures(receipt)
    own = _own_cluster(args, receipt)
    if not args.json:
        _print_signers(receipt, signers, own)
    check_profile(receipt)
    name = args.model or receipt.model
    compute = compute_for(receipt, name, compute)
    ensure_model(name, compute=compute)
    target, vocabulary = load_verifier(name, say, compute=compute), read_vocabulary(name)
    difference = _recompute(receipt, target)
    agreed = len(receipt.tokens) if difference is None else difference.number - 1
    report = _document(receipt, target.offer.name, signers, own, difference)
    report |= content_of(receipt, vocabulary, forced_tokens(receipt, target, agreed))
    if args.json:
        print(json.dumps(report))
    else:
        verdict = (
            same_text(report)
            if difference is None
            else _difference_text(receipt, target.offer.name, difference, vocabulary)
        )
        print(plain("\n".join([*content_lines(report), verdict])))
    return int(difference is not None)


def _recompute(receipt: Receipt, target: LoadedTarget) -> Difference | None:
    """Recompute the response with a progress bar, and return the first difference, if any. Raises CannotCheck."""
    from reference_nodes.receipts import replay

    progress, count = Progress(" tokens"), len(receipt.tokens)
    try:
        return replay(receipt, target, lambda done: progress("checking", done, count))
    finally:
        progress.finish()


def _own_cluster(args: argparse.Namespace, receipt: Receipt) -> bool | None:
    """Return whether the receipt's certificate authority is this machine's, or None if it has no identity."""
    from reference_nodes.trust import NoIdentity, load_identity

    try:
        return load_identity(home_of(args), args.name, check=False).authority == receipt.authority
    except NoIdentity:
        return None


def _print_signers(receipt: Receipt, signers: list[Signer], own: bool | None) -> None:
    from dsdproto.identity import node_id_text
    from reference_nodes.trust import cluster_id_of

    for each in signers:
        when = f"{each.signed_at:%Y-%m-%d %H:%M:%S} UTC"
        print(f"tokens {each.first} to {each.last} signed on {when} by {node_id_text(each.node_id)}")
    whose = "this machine's own" if own else "compare this id with `dsdp status` on a machine that you trust"
    print(f"cluster {cluster_id_of(receipt.authority).hex()}: {whose}")


def _difference_text(receipt: Receipt, model: str, found: Difference, vocabulary: Vocabulary) -> str:
    from reference_nodes.cli.receipt_report import token_text

    unit = "bits" if receipt.contract.sampling.temperature else "of a logit"
    answered, own = (repr(token_text(vocabulary, token)) for token in (found.answered, found.own))
    return (
        f"different: token {found.number} of {len(receipt.tokens)} is {answered}; {model} generates {own} here, "
        f"{found.margin / MARGIN_SCALE:.4g} {unit} ahead of its next choice"
    )


def _document(
    receipt: Receipt, model: str, signers: list[Signer], own: bool | None, difference: Difference | None
) -> dict[str, Any]:
    from dsdproto.identity import node_id_text
    from reference_nodes.trust import cluster_id_of

    return {
        "same": difference is None,
        "model": model,
        "model_in_file": receipt.model,
        "tokens": len(receipt.tokens),
        "cluster": cluster_id_of(receipt.authority).hex(),
        "own_cluster": own,
        "signed": [
            {
                "node": node_id_text(each.node_id),
                "first": each.first,
                "last": each.last,
                "signed_at": each.signed_at.isoformat(),
            }
            for each in signers
        ],
        "difference": difference
        and {
            "token": difference.number,
            "answered": difference.answered,
            "own": difference.own,
            "margin": difference.margin / MARGIN_SCALE,
        },
    }

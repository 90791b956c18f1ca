"""``dsdp record``: record a drafter's accuracy token by token, for the planning simulator."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_compute, add_json, compute_of, count
from reference_nodes.cli.output import figures
from reference_nodes.display.progress import Progress, say
from reference_nodes.errors import UsageError
from reference_nodes.text.default_prompts import DEFAULT_PROMPTS as USUAL
from reference_nodes.text.prompt_files import read_prompts

WIDTH = 3


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "record",
        run,
        COMMANDS["record"],
        "Decode prompts with the target alone, query the drafter at every position, and write the rank of the target's "
        "token among the drafter's candidates, one stream per line. A scenario can use the file as its acceptance "
        '(kind = "recorded"), so that `dsdp sim` replays the hits and misses of this model pair.',
        "dsdp record -o pair.jsonl\n"
        "dsdp record --prompts questions.jsonl --max-prompts 20 -n 128 -o pair.jsonl\n"
        "dsdp record --draft-model ngram --temperature 0.8 --seed 7 -o ngram.jsonl",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    add_compute(parser)
    parser.add_argument(
        "--draft-model", default="smollm2-draft", metavar="MODEL", help="draft model (default: %(default)s)"
    )
    parser.add_argument(
        "--prompts", type=Path, metavar="FILE.jsonl", help='one {"prompt": "..."} per line (default: 8 built-in)'
    )
    parser.add_argument("--max-prompts", type=count(0), default=0, metavar="N", help="prompts to run (default: 0, all)")
    parser.add_argument(
        "--max-tokens", "-n", type=count(1), default=96, metavar="N", help="max response tokens (default: %(default)s)"
    )
    parser.add_argument(
        "--temperature",
        "-t",
        type=float,
        default=0.0,
        metavar="T",
        help="sampling temperature; 0 is greedy (default: %(default)s)",
    )
    parser.add_argument("--seed", type=count(0), default=1, metavar="S", help="sampling seed, used when T is above 0")
    parser.add_argument(
        "--width", type=count(1, 17), default=WIDTH, metavar="N", help="candidates per position (default: %(default)s)"
    )
    parser.add_argument("--out", "-o", type=Path, required=True, metavar="FILE.jsonl", help="output file")
    add_json(parser, "print the summary as JSON instead of text")


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.cluster import contracts
    from dsdplab.profile.record import record_stream, summary, write_records
    from dsdproto.errors import LocalError
    from reference_nodes.runtime.offers import load_drafter, load_verifier
    from reference_nodes.text.models.fetching import ensure_model
    from reference_nodes.text.vocabulary import Vocabulary

    prompts = read_prompts(args.prompts, args.max_prompts) if args.prompts else list(USUAL)
    if not args.out.absolute().parent.is_dir():
        raise UsageError(f"--out {args.out}: the directory {args.out.absolute().parent} does not exist")
    ensure_model(args.model, compute=compute_of(args))
    ensure_model(args.draft_model, option="--draft-model")
    try:
        asked = contracts(Vocabulary(args.model), prompts, args.max_tokens, args.temperature, args.seed)
    except LocalError as error:
        raise UsageError(str(error)) from error
    target = load_verifier(args.model, say, compute=compute_of(args))
    drafter = load_drafter(args.draft_model, args.model, say)
    names = (args.model, args.draft_model)
    progress = Progress()
    records = []
    for number, contract in enumerate(asked):
        progress("recording", number, len(asked))
        records.append(record_stream(target.executor, drafter.executor, contract, args.width, names))
    progress("recording", len(asked), len(asked))
    progress.finish()
    write_records(args.out, records)
    found = summary(records)
    print(json.dumps(found | {"file": str(args.out)}) if args.json else _text(found, args.out))
    return 0


def _text(found: dict[str, Any], out: Path) -> str:
    ranks = ", ".join(f"{100 * share:.1f} %" for share in found["by_rank"])
    rows = {
        "target, drafter": f"{found['target']}, {found['drafter']} at T = {found['temperature']:g}",
        "recorded": f"{found['tokens']} tokens of {found['streams']} streams",
        "first, second, ... choice right": ranks,
        "first choices right in a row": f"{found['run_length']:g} on average",
        "written to": str(out),
    }
    return figures(rows)

"""``dsdp run``: one prompt, streamed as it commits, coloured by who proposed each token."""

from __future__ import annotations

import argparse
import errno
import json
import sys
import threading
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dsdpmodels.files._text import decode, read_text
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, sampling_of
from reference_nodes.cli.output import Painter
from reference_nodes.cli.request_options import add_request_options as add_question
from reference_nodes.cli.request_options import images_of
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError
from reference_nodes.local.text_files import typed
from reference_nodes.text.prompt_files import Prompt, read_prompts

if TYPE_CHECKING:
    from reference_nodes.text.grammar.structured_output import OutputGrammar as Shape

STDIN_NOTICE_S = 3.0
"""Seconds after which the command says that it is waiting for standard input."""


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "run",
        run,
        COMMANDS["run"],
        "Send a prompt to the cluster and stream the response. Tokens that a drafter proposed are colored. A node "
        "must be running; start one with `dsdp up`. Unless stdin is a terminal, it is read to its end and appended to "
        "the prompt.",
        'dsdp run "Why is the sky blue?"\n'
        'dsdp run "Why is the sky blue?" --temperature 0.8 --seed 7 --max-tokens 200\n'
        'dsdp run "Count to ten." --peer 192.168.1.5:7171 --json\n'
        'dsdp run "Count to ten." --commit quorum      replicate the response\n'
        'dsdp run "Who was Ada Lovelace?" --schema person.json\n'
        'dsdp run "Why is the sky blue?" --receipt sky.json\n'
        'dsdp run "Say hi" --system "Answer in French." --stop . --quiet\n'
        "dsdp run --prompts questions.csv --json > answers.jsonl\n"
        "dsdp run - < question.txt\n"
        'dsdp run "Answer briefly:" < question.txt\n'
        "dsdp run                                      start a chat, like `dsdp chat`",
    )
    parser.usage = "%(prog)s [OPTIONS] [PROMPT] [-]"
    prompt = parser.add_argument(
        "prompt", metavar="PROMPT", help="the prompt; - reads it from stdin; omit it in a terminal to start a chat"
    )
    dash = parser.add_argument("dash", metavar="-", help="append stdin to the prompt, even if it is a terminal")
    # With nargs="?", argparse would reject options between the two.
    prompt.required = dash.required = False
    add_question(parser)
    parser.add_argument(
        "--prompts",
        type=Path,
        metavar="FILE",
        help="file of prompts to run in order: a .txt file with one prompt per line, a .csv or .tsv table with a "
        '"prompt" column, or JSON lines with a "prompt" field',
    )
    parser.add_argument(
        "--schema", type=Path, metavar="FILE", help="constrain the response to the JSON schema in this file"
    )
    parser.add_argument(
        "--receipt", type=Path, metavar="FILE", help="write a signed receipt to this file, for `dsdp check`"
    )
    parser.add_argument("--raw", action="store_true", help="do not apply the model's chat template")
    add_json(parser, "print a JSON object instead of text; with --prompts, one line per prompt")


def run(args: argparse.Namespace) -> int:
    from reference_nodes.cli.preflight import reject_model_as_prompt

    reject_model_as_prompt(args, args.prompt)
    if args.prompt is None and args.prompts is None and sys.stdin.isatty():
        from reference_nodes.cli.chat_command import run as chat

        if args.raw or args.json or args.schema or args.receipt:
            raise UsageError("--raw, --json, --schema and --receipt do not work in a chat: give a prompt")
        args.question = None
        return chat(args)
    sampling_of(args)
    if args.receipt is not None:
        _check_receipt(args)
    prompts = _prompts(args)
    args.image_files = images_of(args)
    args.shape = None if args.schema is None else read_shape(args.schema)
    return run_trio(_run, args, prompts)


def _check_receipt(args: argparse.Namespace) -> None:
    """Before anything is asked. Raises :class:`UsageError`."""
    if args.prompts is not None:
        raise UsageError("--receipt is for one prompt, not for --prompts")
    if args.commit != "solo":
        raise UsageError(f"--receipt requires --commit solo, not {args.commit}: replicas store no signatures")
    if args.receipt.is_dir() or not args.receipt.absolute().parent.is_dir():
        raise UsageError(f"--receipt {args.receipt}: the path is a directory, or its parent directory does not exist")


def read_shape(path: Path) -> Shape:
    """JSON that fits the schema in a file. Raises :class:`UsageError`, TextError."""
    from reference_nodes.text.grammar.structured_output import json_grammar as json_shape
    from reference_nodes.text.grammar.structured_output import schema_of

    try:
        return json_shape(schema_of(json.loads(read_text(path))), "--schema")
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path} is not a JSON schema: {error}") from error


def _prompts(args: argparse.Namespace) -> list[Prompt]:
    """What is asked. Raises :class:`UsageError`, TextError."""
    if args.dash not in (None, "-"):
        raise UsageError(f"unexpected argument {args.dash!r}: quote the whole prompt, and name a model with --model")
    if args.raw and args.system is not None:
        raise UsageError("--system needs the chat template, which --raw disables")
    if args.raw and args.image:
        raise UsageError("--image needs the chat template, which --raw disables")
    if args.raw and args.think:
        raise UsageError("--think needs the chat template, which --raw disables")
    if args.prompts is not None:
        if args.prompt is not None:
            raise UsageError("give one prompt, or a file with --prompts, not both")
        prompts = read_prompts(args.prompts)
    else:
        prompts = [Prompt("" if args.prompt in ("-", None) else typed(args.prompt, "the prompt"))]
    if piped := read_stdin(args):
        prompts = [_followed_by(prompt, piped) for prompt in prompts]
    if not prompts[0].text:
        raise UsageError("the prompt is empty")
    return [_with(prompt, args.system, args.raw) for prompt in prompts]


def _followed_by(prompt: Prompt, piped: str) -> Prompt:
    text = f"{prompt.text}\n\n{piped}" if prompt.text else piped
    return replace(prompt, text=text, messages=prompt.messages and (*prompt.messages[:-1], ("user", text)))


def _with(prompt: Prompt, system: str | None, raw: bool) -> Prompt:
    if system is None:
        return replace(prompt, raw=raw)
    messages = prompt.messages or (("user", prompt.text),)
    return replace(prompt, messages=(("system", typed(system, "--system")), *messages))


async def _run(args: argparse.Namespace, prompts: list[Prompt]) -> int:
    from reference_nodes.cli.leader import open_leader
    from reference_nodes.cli.preflight import require_running_node

    await require_running_node(args)
    async with open_leader(args) as leader:
        for number, prompt in enumerate(prompts):
            if len(prompts) > 1 and not args.json:
                print(("\n" if number else "") + Painter().bold(f"> {prompt.text}") + "\n", flush=True)
            report = await leader.answer(prompt, args.image_files)
            if args.json:
                print(json.dumps(report if args.prompts is None else {"prompt": prompt.text} | report), flush=True)
    return 0


def read_stdin(args: argparse.Namespace) -> str:
    """Read standard input to its end, as ``ollama run`` does. A terminal needs a dash. Raises TextError, OSError."""
    if not sys.stdin.readable() or (sys.stdin.isatty() and "-" not in (args.prompt, args.dash)):
        return ""
    text = "note: waiting for standard input to end; if there is none, add `< /dev/null` to the command"
    notice = threading.Timer(STDIN_NOTICE_S, say, [text])
    if not (args.quiet or sys.stdin.isatty()):
        notice.start()
    try:
        return decode(sys.stdin.buffer.read(), "the prompt on stdin")
    except OSError as error:
        if error.errno != errno.EBADF:  # nohup opens stdin for writing only.
            raise
        return ""
    finally:
        notice.cancel()

"""``dsdp``: finds the command, runs it, and turns what goes wrong into one line that says what to do.

Exit codes: 0 it worked, 1 it did not, 2 the command line was wrong, 130 ended by Ctrl-C.
"""

from __future__ import annotations

import argparse
import atexit
import gc
import importlib
import importlib.util
import json
import os
import sys
from collections.abc import Iterable, Sequence
from typing import TextIO

from dsdproto.errors import DsdpError
from dsdproto.registry import VERSION
from reference_nodes.about import version
from reference_nodes.cli.commands import COMMANDS, GROUPS, WITHOUT_TLS, module_of
from reference_nodes.cli.details import with_details
from reference_nodes.cli.packages import missing_text
from reference_nodes.errors import UsageError
from reference_nodes.local.terminal_output import echo, indented

EXAMPLES = """\
a cluster of two machines:
  one$ dsdp up                          start a cluster and print a join token
  two$ dsdp up TOKEN                    join it
  one$ dsdp run "Why is the sky blue?"  in another terminal, on either machine
  two$ dsdp doctor                      if the machines do not connect

environment:
  DSDP_HOME       data directory, for identities and models
  DSDP_CACHE      cache directory, for compiled kernels
  DSDP_TOKEN      join token
  DSDP_API_KEY    API key that HTTP requests must send
  DSDP_DRAFT_KEY  API key of a draft server (--draft-model http://...)
  DSDP_NO_HISTORY do not save the terminal chat's input history
  NO_COLOR        disable colors
  SSLKEYLOGFILE   log TLS secrets to this file, for debugging

Run `dsdp COMMAND --help` for a command's options and examples.
"""


class _Version(argparse.Action):
    """Asks git only when the version is wanted."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        from dsdpsystem._provenance import origin  # here, for the reason given in show_anything

        print(", ".join(filter(None, [f"dsdp {version()}", f"protocol version {VERSION}", origin()])))
        parser.exit()


def _command_list() -> str:
    return "".join(
        f"\n\n{title}:" + "".join(f"\n  {name:9}{summary}" for name, summary in group.items())
        for title, group in GROUPS.items()
    )


def make_parser(commands: Iterable[str] = COMMANDS) -> argparse.ArgumentParser:
    """The parser of all commands, with the options of ``commands``: only their modules are imported."""
    parser = argparse.ArgumentParser(
        prog="dsdp",
        usage="dsdp [-h] [--version] COMMAND ...",
        description="Distributed speculative decoding: drafters propose tokens, and the target model\n"
        "verifies them. Every token is the target's own choice." + _command_list(),
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action=_Version, nargs=0, help="show the version and installation source")
    # argparse cannot group commands, so the description lists them.
    parsers = parser.add_subparsers(
        prog="dsdp", dest="command", metavar="COMMAND", required=True, help=argparse.SUPPRESS
    )
    wanted = set(commands)
    for name, text in COMMANDS.items():
        if name in wanted:
            importlib.import_module(module_of(name)).add(parsers)
        else:
            parsers.add_parser(name, help=text, add_help=False)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command; returns the exit code. Never raises for what a user can do wrong."""
    try:
        return _run(list(sys.argv[1:] if argv is None else argv) or ["--help"], argv is None)
    except KeyboardInterrupt:  # also while another fault is being told
        print("\ninterrupted", file=sys.stderr)
        return 130


def _run(words: list[str], is_program: bool) -> int:
    args = argparse.Namespace(command=next((word for word in words if not word.startswith("-")), ""), json=False)
    try:
        sys.stdin = sys.stdin or open(os.devnull)  # noqa: SIM115  # It is None if the caller has closed it.
        for stream in (sys.stdout, sys.stderr):
            show_anything(stream)
        if is_program and args.command not in ("up", "serve", "sidecar"):
            # Imports create many objects and no garbage. Collecting them takes a fifth of a short command's time.
            gc.set_threshold(50_000)
            atexit.register(gc.freeze)
        parser = make_parser([args.command])
        if words in (["-h"], ["--help"]) and (text := missing_text_of_nodes()):
            print(f"dsdp: most commands need packages that are missing here: {text}", file=sys.stderr, flush=True)
        args, unknown = parser.parse_known_args(words, args)
        args.command_line = words
        if unknown:
            # The command's own usage: that of `dsdp` would not help.
            args.parser.error(f"unrecognized arguments: {' '.join(unknown)}")
        if args.command not in WITHOUT_TLS:
            from reference_nodes.network.key_log import key_log

            key_log()
        return _dispatch(args)
    except UsageError as error:
        return _failed(args, str(error), "usage", 2)
    except BrokenPipeError:
        # The reader of our output has gone (`dsdp status | head`). Python would complain once more at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except DsdpError as error:
        return _failed(args, str(error), getattr(error, "code", None) or "error", 1)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt) is not None:
            raise KeyboardInterrupt from None
        raise
    except ModuleNotFoundError as error:
        if (text := missing_text(error.name or "")) is None:
            raise
        return _failed(args, text, "not-installed", 1)
    except OSError as error:
        return _failed(args, str(error), type(error).__name__, 1)
    except MemoryError as error:
        return _failed(args, f"out of memory: {error}. Close other programs, or use a smaller model", "memory", 1)


def _dispatch(args: argparse.Namespace) -> int:
    """Run the command with the node and the model cache of its data directory."""
    from reference_nodes.cli.options import invalid_identities, resolve_name
    from reference_nodes.cli.service_cache import service_cache

    resolve_name(args)
    with service_cache():
        # `up` first reads its saved options.
        if "peer" in args and "name" in args and args.command != "up" and invalid_identities(args):
            from reference_nodes.cli.enrolling import recover_identities  # Slow to import.

            recover_identities(args, wait=args.command == "serve" and not args.until_eof)
        if args.command not in ("run", "chat", "launch"):  # These name a model of the cluster, not of this machine.
            _normalize_models(args)
        return args.run(args)


def _normalize_models(args: argparse.Namespace) -> None:
    for option in ("model", "draft_model"):
        if isinstance(name := getattr(args, option, None), str):
            from dsdpmodels.files._store import canonical_name

            setattr(args, option, canonical_name(name))


def missing_text_of_nodes() -> str | None:
    """What to install where the packages of the nodes are not there; None where they are."""
    missing = [name for name in ("trio", "zeroconf", "platformdirs") if importlib.util.find_spec(name) is None]
    return missing_text(missing[0]) if missing else None


def show_anything(stream: TextIO) -> None:
    """Let no character end a command: what a terminal cannot show is shown as ``?``.

    Files and pipes get UTF-8 where nobody asked for something else, so that nothing is lost in them.
    """
    from dsdpsystem import _console  # here, where a clone that was installed without it is told so

    _console.configure_stream(stream)


def _failed(args: argparse.Namespace, text: str, code: object, status: int) -> int:
    message = "\n".join(indented(f"dsdp {args.command}: {text}", keep=True))
    echo(*with_details(message).split("\n"), stream=sys.stderr)
    if getattr(args, "json", False):
        print(json.dumps({"error": {"code": str(code), "text": text}}))
    return status


if __name__ == "__main__":
    sys.exit(main())

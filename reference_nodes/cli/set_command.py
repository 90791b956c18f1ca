"""``dsdp set``: show or change the settings of a model's name."""

from __future__ import annotations

import argparse
import json
import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_node, count, home_of
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError
from reference_nodes.local.terminal_output import plain

if TYPE_CHECKING:
    from reference_nodes.cluster.model_settings import ModelSettings

APPLY_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 0.05
MAX_SHOWN_CHARACTERS = 70


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "set",
        run,
        COMMANDS["set"],
        "Give a model's name its own settings, or create an alias. They apply on every machine without a restart, and "
        "are saved in models.toml, which you can also edit. A request's own fields take precedence. Without options, "
        "show the settings.",
        "dsdp set smollm2 --max-context 4096 --keep\n"
        "dsdp set gpt-4o-mini --from smollm2\n"
        'dsdp set tutor --from smollm2 --system "Give hints only."\n'
        "dsdp set tutor --forget all",
    )
    parser.add_argument("model", nargs="?", metavar="NAME", help="a model, or a new name (default: show all)")
    parser.add_argument("--from", dest="source", metavar="MODEL", help="make NAME an alias that shares MODEL's weights")
    parser.add_argument("--max-context", type=count(2, (1 << 32) - 1), metavar="TOKENS", help="context length")
    parser.add_argument("--draft-model", metavar="MODEL", help="draft model, on the machines that have it")
    parser.add_argument("--system", metavar="TEXT", help="system prompt for conversations that have none")
    parser.add_argument(
        "--default-sampling",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="sampling for requests that do not set it, such as temperature=0.2; repeat it, or use commas",
    )
    parser.add_argument(
        "--chat-template", metavar="TEMPLATE", help="a Jinja file, its text, or a built-in template such as chatml"
    )
    parser.add_argument("--keep", action="store_true", help="load the model now, and never unload it for another")
    parser.add_argument(
        "--forget", action="append", default=[], metavar="OPTION", help="remove a setting, or `all`; may be repeated"
    )
    add_node(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.control.options import locked
    from reference_nodes.control.settings_file import read_settings, write_settings
    from reference_nodes.trust import load_identity

    identity = load_identity(home_of(args), args.name, check=False)
    directory, changes = identity.directory, _changes(args)
    settings = read_settings(directory)
    name = args.model and _model_name(args.model, settings)
    if changes or args.forget:
        if not name:
            raise UsageError("name the model whose settings to change, as in `dsdp set smollm2 --keep`")
        if identity.roles is not None:
            raise UsageError("this machine joined with limited roles; run `dsdp set` on one that has all roles")
        with locked(directory):
            settings = _changed(read_settings(directory), name, changes, args)
            write_settings(directory, settings)
        _wait_for_node(directory)
    shown = {key: each.to_dict() for key, each in settings.items() if name in (None, key)}
    nothing = f"{name} has no settings" if name else "no model has settings; see `dsdp set --help`"
    print(json.dumps(shown) if args.json else _text(shown) or plain(nothing))
    return 0


def _changes(args: argparse.Namespace) -> dict[str, Any]:
    """Return the given options, as attributes of ModelSettings."""
    from reference_nodes.cli.template_option import template_source
    from reference_nodes.local.text_files import typed
    from reference_nodes.text.prompt.node_defaults import parse_sampling

    given = {
        "source": args.source,
        "max_context": args.max_context,
        "draft_model": args.draft_model and _model_name(args.draft_model, {}),
        "system": args.system and typed(args.system, "--system"),
        "sampling": parse_sampling(args.default_sampling) or None,
        "chat_template": template_source(args),
        "keep": args.keep or None,
    }
    return {key: value for key, value in given.items() if value is not None}


def _changed(
    settings: dict[str, ModelSettings], name: str, changes: dict[str, Any], args: argparse.Namespace
) -> dict[str, ModelSettings]:
    from reference_nodes.cluster.model_settings import KEYS, ModelSettings

    forgotten = {each.strip().removeprefix("--") for joined in args.forget for each in joined.split(",")}
    if unknown := forgotten - {"all", *KEYS}:
        raise UsageError(f"--forget {min(unknown)}: not a setting. Use `all`, or one of {', '.join(KEYS)}")
    kept = {} if "all" in forgotten else settings.get(name, ModelSettings()).to_dict()
    entry = ModelSettings.parse({key: value for key, value in kept.items() if key not in forgotten})
    entry = entry.updated(changes)
    if args.source:
        entry = replace(entry, source=_alias_source(name, args.source, settings))
    if changes and (model := entry.source or name) not in _stored_names():
        say(f"note: {model} is not on this machine's disk. The settings apply once a machine of the cluster has it")
    try:
        ModelSettings.parse(entry.to_dict())
    except ValueError as error:
        raise UsageError(f"--{error}") from None
    return {key: each for key, each in (settings | {name: entry}).items() if each != ModelSettings()}


def _alias_source(name: str, typed: str, settings: dict[str, ModelSettings]) -> str:
    source = _model_name(typed, settings)
    if name in (source, *_stored_names(), *(each.source for each in settings.values())):
        raise UsageError(f"{name} is already a model. Choose another name for the alias")
    if source in settings and (model := settings[source].source):
        raise UsageError(f"{source} is an alias itself. Use `--from {model}`")
    return source


def _stored_names() -> dict[str, str]:
    from reference_nodes.control.local_models import on_disk

    return on_disk()


def _model_name(text: str, settings: dict[str, ModelSettings]) -> str:
    """Return the name under which the cluster knows a model, since another machine could not use a path."""
    from dsdpmodels.files._model_name import ModelName
    from dsdpmodels.files._served_names import alias
    from dsdpmodels.files._store import absolute_name, is_path

    name = ModelName.parse(alias(absolute_name(text)) if is_path(text) else text)
    if Path(name.text).is_absolute() or "://" in text:
        raise UsageError(f"{text} is not a model's name. Register a file with `dsdp pull PATH`, and see `dsdp list`")
    return next(iter(name.matches(settings)), None) or name.select([*_stored_names(), *settings]) or str(name)


def _wait_for_node(directory: Path) -> None:
    """Return once the node has applied the file, so that the next request gets the new settings."""
    from reference_nodes.cluster.model_settings import live_settings
    from reference_nodes.control.settings_file import read_settings, read_table
    from reference_nodes.local.pid_file import process_of

    deadline = time.monotonic() + APPLY_TIMEOUT_S
    while live_settings(read_table(directory)) != read_settings(directory):
        if process_of(directory) is None or time.monotonic() > deadline:
            say("note: the change is saved, and takes effect when `dsdp up` runs on this machine")
            return
        time.sleep(POLL_INTERVAL_S)


def _text(settings: dict[str, dict[str, Any]]) -> str:
    lines = []
    for name, values in settings.items():
        lines.append(name)
        for key, value in values.items():
            text = json.dumps(value, ensure_ascii=False)
            lines.append(f"  {key:17}{text[:MAX_SHOWN_CHARACTERS]}{'...' * (len(text) > MAX_SHOWN_CHARACTERS)}")
    return "\n".join(map(plain, lines))

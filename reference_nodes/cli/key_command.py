"""``dsdp key``: create, list and revoke named API keys."""

from __future__ import annotations

import argparse
import json
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from dsdproto.registry import MAX_API_KEYS
from reference_nodes.callers.caller import RESERVED_NAMES
from reference_nodes.callers.key_store import FILE, StoredKeys, change_keys, read_keys
from reference_nodes.callers.key_table import KEY_NAME, KeyTable, NamedKey, digest_of, merge, new_key
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_node, home_of
from reference_nodes.cli.output import table
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError

APPLY_TIMEOUT_S = 3.0
POLL_INTERVAL_S = 0.05


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "key",
        run,
        COMMANDS["key"],
        "Give each person or program its own API key. A key works on every machine, and has its own share of the "
        "cluster, its own cache and its own line in `dsdp usage`. `add` prints it once; only its hash is stored. `rm` "
        "revokes it, and ends its requests.",
        "dsdp key add editor\ndsdp key list\ndsdp key rm editor",
    )
    parser.add_argument("action", choices=("add", "list", "rm"), help="what to do")
    parser.add_argument("key", nargs="?", metavar="NAME", help="the key's name, for add and rm")
    add_node(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.trust import load_identity

    if (args.key is None) != (args.action == "list"):
        raise UsageError("use `dsdp key add NAME`, `dsdp key list` or `dsdp key rm NAME`")
    identity = load_identity(home_of(args), args.name, check=False)
    if args.key is not None and identity.roles is not None:
        raise UsageError("this machine joined with limited roles; run `dsdp key` on one that has all roles")
    try:
        {"add": _add, "list": _list, "rm": _remove}[args.action](identity.directory, args)
    except ValueError as error:
        raise UsageError(f"{identity.directory / FILE} is damaged: {error}. Fix or delete the file") from None
    return 0


def _add(directory: Path, args: argparse.Namespace) -> None:
    name, key = args.key, new_key()
    if not KEY_NAME.fullmatch(name):
        raise UsageError(f"{name!r:.60} is not a valid name. Use up to 40 ASCII letters, digits and the signs . _ - @")
    if name.lower() in RESERVED_NAMES:
        raise UsageError(f"`dsdp usage` already uses the name {name}. Choose another")

    def change(stored: StoredKeys) -> StoredKeys:
        if _named(stored.keys, name):
            raise UsageError(f"there is already a key named {name}. To replace it, run `dsdp key rm {name}` first")
        if len(stored.keys) >= MAX_API_KEYS:
            raise UsageError(f"a cluster can have {MAX_API_KEYS:,} keys, including revoked ones. Share one that it has")
        return _with(stored, {digest_of(key): NamedKey(name, int(time.time()))})

    change_keys(directory, change)
    is_applied = _wait_for_node(directory)
    print(json.dumps({"name": name, "key": key}) if args.json else key)
    say("This key is not shown again. Send it as `Authorization: Bearer KEY`.")
    if not is_applied:
        say("note: the key works once a node runs on this machine")


def _remove(directory: Path, args: argparse.Namespace) -> None:
    def change(stored: StoredKeys) -> StoredKeys:
        if not (digests := _named(stored.keys, args.key)):
            raise UsageError(f"there is no key named {args.key!r:.60}. See `dsdp key list`")
        return _with(stored, dict.fromkeys(digests))

    has_peers = change_keys(directory, change).has_peers
    is_applied = _wait_for_node(directory) or not has_peers
    print(json.dumps({"name": args.key, "applied": is_applied}) if args.json else f"revoked {args.key}")
    if not is_applied:
        say("warning: no node runs here, so the other machines still accept the key. Run this command on one of them")


def _list(directory: Path, args: argparse.Namespace) -> None:
    keys = sorted(filter(None, read_keys(directory).keys.values()))
    rows = [(each.name, f"{datetime.fromtimestamp(each.created, UTC):%Y-%m-%d}") for each in keys]
    if args.json:
        print(json.dumps([each._asdict() for each in keys]))
    else:
        print(table(("name", "created"), rows) if rows else "no keys; create one with `dsdp key add NAME`")


def _named(keys: KeyTable, name: str) -> list[str]:
    """Return the digests of the keys with a name. Two machines that were apart may each have added one."""
    return [digest for digest, each in keys.items() if each and each.name.lower() == name.lower()]


def _with(stored: StoredKeys, changes: KeyTable) -> StoredKeys:
    return stored._replace(keys=merge(stored.keys, changes), is_pending=True)


def _wait_for_node(directory: Path) -> bool:
    """Return whether a running node has sent the change to its peers."""
    from reference_nodes.local.pid_file import process_of

    deadline = time.monotonic() + APPLY_TIMEOUT_S
    while read_keys(directory).is_pending:
        if process_of(directory) is None or time.monotonic() > deadline:
            return False
        time.sleep(POLL_INTERVAL_S)
    return True

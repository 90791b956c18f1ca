"""``dsdp-conformance dissector``: generates a Wireshark dissector in Lua from the message table.

``dissector.lua`` parses frames and CBOR but defines no messages. :func:`dissector` inserts the table of
``spec/registry.json`` into it.
"""

from __future__ import annotations

import argparse
import json
import sys
from importlib.resources import files
from typing import Any

from conformance.pages import message_table
from conformance.report.make import version
from dsdproto import registry

ENUM_FIELDS = {
    "HELLO.roles": "roles",
    "HELLO.features": "features",
    "ERROR.code": "errors",
    "ERROR.message_type": "types",
    "CAPACITY.role": "roles",
    "END.finish": "finish",
    "DETACH.reason": "detach_reasons",
    "VERDICT.finish": "finish",
    "ENLISTED.finish": "finish",
    "PREPARE.finish": "finish",
    "DISMISS.reason": "dismiss_reasons",
    "ModelOffer.role": "roles",
    "Sampling.method": "methods",
    "Contract.commit_profile": "commit_profiles",
    "Parameters.kind": "grammar_kinds",
}
"""Enum-valued fields, each mapped to the list in the message table that names its values."""
EMBEDDED_RECORDS = {"Contract.parameters": "Parameters"}
"""Byte string fields that contain an encoded record, mapped to the record's name."""
PORTS = [7171, 7172, 7173]
"""Default ports of the reference nodes, for links and for joining."""

ABOUT = """\
Print a dissector for Wireshark and tshark. It shows frames and their fields by name, and flags malformed data.
"""
EXAMPLES = """\
examples:
  dsdp-conformance dissector > dsdp.lua
  tshark -X lua_script:dsdp.lua -o tls.keylog_file:keys.log -r dsdp.pcap -O dsdp -Y dsdp

Nodes write their TLS secrets to the file named by SSLKEYLOGFILE. See docs/reference/troubleshooting.md for the steps.
"""


def add(verbs: Any) -> None:
    """Register the `dissector` subcommand."""
    formatter = argparse.RawDescriptionHelpFormatter
    parser = verbs.add_parser(
        "dissector", help="print a Wireshark dissector", description=ABOUT, epilog=EXAMPLES, formatter_class=formatter
    )
    parser.set_defaults(act=_print)


def _print(options: argparse.Namespace) -> int:
    sys.stdout.write(dissector())
    return 0


def dissector() -> str:
    """Return the Lua source of the dissector."""
    source = files(__name__).joinpath("dissector.lua").read_text("utf-8")
    return source.replace("@VERSION@", version()).replace("@TABLE@", _lua(_table()))


def _table() -> dict[str, Any]:
    table = message_table()
    types = {message["type"]: message["name"] for message in table["messages"]}
    lists = sorted({*ENUM_FIELDS.values()} - {"types"})
    names = {each: {number: name for name, number in table[each].items()} for each in lists}
    names["types"] = types | dict.fromkeys(registry.GREASE_TYPES, "GREASE")
    names["features"] |= dict.fromkeys(registry.GREASE_FEATURES, "GREASE")
    records = {message["name"]: message["fields"] for message in table["messages"]} | table["records"]
    for record, fields in records.items():
        for field in fields:
            path = f"{record}.{field['name']}"
            field |= {key: of[path] for key, of in (("names", ENUM_FIELDS), ("record", EMBEDDED_RECORDS)) if path in of}
    return {
        "alpn": [registry.ALPN, registry.ALPN_JOIN, registry.ALPN_STATE, registry.ALPN_WEIGHTS],
        "ports": PORTS,
        "max_depth": registry.MAX_DEPTH,
        "grease_keys": dict.fromkeys(registry.GREASE_KEYS, True),
        "closed": dict.fromkeys([*table["rules"]["closed_records"], *EMBEDDED_RECORDS.values()], True),
        "messages": types,
        "names": names,
        "records": records,
    }


def _lua(value: Any, indent: str = "") -> str:
    """Format a value as a Lua expression, on one line if it fits."""
    if isinstance(value, int) and value >= 1 << 53:
        return f"{value}.0"  # Lua 5.3 and later have no integer of that size
    if not isinstance(value, dict | list):
        return json.dumps(value)
    inner = indent + "  "
    if isinstance(value, list):
        items = [_lua(each, inner) for each in value]
    else:
        items = [f"{k if isinstance(k, str) else [k]} = {_lua(each, inner)}" for k, each in value.items()]
    if len(line := f"{{{', '.join(items)}}}") <= 120:
        return line
    return "{\n" + "".join(f"{inner}{item},\n" for item in items) + indent + "}"

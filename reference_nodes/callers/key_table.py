"""The named API keys of a cluster, and the table in which they spread (clause PL-22). No I/O.

A key is only ever added and then revoked, so tables merge without clocks, and no stale machine can bring a key back.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Mapping
from hashlib import sha256
from typing import NamedTuple

from dsdpmodels.disk import from_json
from dsdproto.registry import MAX_API_KEYS

KEY_PREFIX = "sk-dsdp-"
"""Tells a named key from the placeholders that clients send to a server without keys."""
KEY_NAME = re.compile(r"[A-Za-z0-9][\w.@-]{0,39}", re.ASCII)
DIGEST = re.compile("[0-9a-f]{64}")
MAX_CREATED = (1 << 32) - 1


class NamedKey(NamedTuple):
    name: str
    created: int
    """Unix time"""


KeyTable = Mapping[str, NamedKey | None]
"""By the hex digest of each key. None: it has been revoked."""


def new_key() -> str:
    return KEY_PREFIX + secrets.token_hex(24)


def digest_of(key: str) -> str:
    """Return a key's hex digest. It is random and long, so the hash need not be slow."""
    return sha256(key.encode(errors="replace")).hexdigest()


def merge(*tables: KeyTable) -> dict[str, NamedKey | None]:
    """Return all entries, whatever the order of the tables. Revocations win, also of the places in a full table."""
    merged: dict[str, NamedKey | None] = {}
    for digest, key in (item for table in tables for item in table.items()):
        known = merged.get(digest, key)
        merged[digest] = min(key, known) if key and known else None
    return dict(sorted(merged.items(), key=lambda item: (item[1] is not None, item[0]))[:MAX_API_KEYS])


def encode_table(table: KeyTable) -> bytes:
    return json.dumps(table, separators=(",", ":")).encode()


def parse_table(document: object) -> dict[str, NamedKey | None]:
    """Return the valid entries of an untrusted JSON value."""
    table: dict[str, NamedKey | None] = {}
    for digest, entry in document.items() if isinstance(document, dict) else ():
        match entry if DIGEST.fullmatch(digest) else False:
            case None:
                table[digest] = None
            case [str(name), int(created), *_] if KEY_NAME.fullmatch(name) and 0 <= created <= MAX_CREATED:
                table[digest] = NamedKey(name, int(created))
    return merge(table)


def decode_table(data: bytes) -> dict[str, NamedKey | None]:
    """Return the valid entries of untrusted JSON."""
    try:
        return parse_table(from_json(data))
    except ValueError:
        return {}

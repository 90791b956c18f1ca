"""The field tables of SPEC.md, read from its text: what the vectors of messages are made from."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cache

from conformance.spec_files import whole

HEADING = re.compile(r"#### (?:Record (?P<record>\w+)|(?P<message>[A-Z_]+) \(0x(?P<code>[0-9a-f]{2})\))\s*\Z")
ROW = re.compile(r"\| (?P<key>\d+) \| (?P<name>\w+) \| (?P<type>[^|]+?) \|")
TYPE = re.compile(r"(?P<kind>uint|bstr|tstr|tokens) (?P<low>\d+)(?:\.\.(?P<high>\d+))?\Z")
LATER = {
    "ERROR": ("retry_ms",),
    "ASSIGN": (
        "age_ms",
        "domain",
        "follow",
        "sources",
        "logprobs",
        "receipt",
        "audit",
        "assist",
        "retention_s",
        "probe",
        "disk",
        "branches",
        "client",
        "caller",
    ),
    "ASSIGNED": ("computed", "certificate", "timings"),
    "BLOCK": ("logprobs",),
    "Contract": ("parameters", "images"),
    "ENLIST": ("followers",),
    "OPEN": (
        "domain",
        "followers",
        "logprobs",
        "receipt",
        "guest",
        "remember",
        "retention_s",
        "disk",
        "branches",
        "caller",
    ),
    "ATTACH": ("domain", "cache_domain", "retention_s"),
    "END": ("receipt",),
    "Stretch": (),
    "JOIN": ("client_key", "client_proof", "certificate"),
    "JOINED": ("client_certificate", "addresses"),
    "ModelOffer": (
        *("grammars", "layers", "digests", "slots", "guesses", "image_hidden", "source"),
        *("sequences", "saved_slots"),
    ),
    "VERIFY": ("guesses",),
    "VERDICT": ("forced", "logprobs", "signed_at", "signature", "cached", "guesses", "guess_scores", "guess_us"),
    "Stats": ("cached",),
    **dict.fromkeys(("CAPACITY", "FOLLOW", "FOLLOWED", "OFFERS", "PROGRESS", "WAIT"), ()),
    **dict.fromkeys(("RENEW", "RENEWED", "REVOKED", "CLEAR", "CLEARED"), ()),
    **dict.fromkeys(("PEER_REPORT", "Addresses", "Neighbour", "ModelName", "HeadReport", "NodeReport"), ()),
    **dict.fromkeys(("DesiredModel", "MemoryFit", "LocalModel", "LeaderLoad", "KeepAlive", "Endpoint"), ()),
    **dict.fromkeys(("LinkReport", "PoolFailure", "EncodedReport", "ModelReport"), ()),
    **dict.fromkeys(("FETCH", "HELD", "PART", "GRANT", "DONE"), ()),
    **dict.fromkeys(("SEAT", "SEATED", "ROWS", "PASSED", "VACATE", "KEPT"), ()),
    **dict.fromkeys(("STEP", "SequenceLimits", "Operation", "Run", "ImagePart", "PoolFit"), ()),
    **dict.fromkeys(("MANIFEST_REQUEST", "MANIFEST", "ManifestEntry", "RANGE_REQUEST", "RANGE"), ()),
    **dict.fromkeys(("Image", "IMAGE_REQUEST", "IMAGE_DATA"), ()),
    **dict.fromkeys(("ENCODE_REQUEST", "ENCODED", "LayoutPart", "EMBED_REQUEST", "VECTORS"), ()),
}
"""Optional fields, and messages of features, added after draft 1: who does not know them is right to ignore them, so
no vector of `messages` has them. Their keys and types are none that a vector holds to be unknown."""
LIST = re.compile(r"\[(?P<inner>[^\]]+)\] 0\.\.(?P<count>\d+)\Z")


@dataclass(frozen=True)
class Field:
    """kind: uint, bstr, tstr, tokens, uints, record or records; low and high are its bounds.

    Of `uints`, low and high bound the values and ``count`` their number, of `records` ``count`` alone.
    """

    key: int
    name: str
    kind: str
    optional: bool
    low: int = 0
    high: int = 0
    count: int = 0
    record: str = ""


@dataclass(frozen=True)
class Table:
    name: str
    code: int | None
    """message type; None: a record"""
    fields: tuple[Field, ...]
    assigned: frozenset[int]
    """the keys of all fields, later ones too"""


def field(key: int, name: str, text: str) -> Field:
    text, _, optional = text.partition(", ")
    if optional not in ("", "optional"):
        raise ValueError(f"{name}: {optional!r}")
    if match := LIST.match(text):
        count = int(match["count"])
        if inner := TYPE.match(match["inner"]):
            return Field(key, name, "uints", bool(optional), int(inner["low"]), int(inner["high"]), count)
        return Field(key, name, "records", bool(optional), count=count, record=match["inner"])
    if match := TYPE.match(text):
        low = int(match["low"])
        return Field(key, name, match["kind"], bool(optional), low, int(match["high"] or low))
    return Field(key, name, "record", bool(optional), record=text)


@cache
def tables() -> dict[str, Table]:
    """Messages and records by name, in the order of the document, without what came :data:`LATER`."""
    out: dict[str, Table] = {}
    current: tuple[str, int | None] | None = None
    rows: list[Field] = []

    def done() -> None:
        if current is not None and LATER.get(current[0], ("some",)):
            later = LATER.get(current[0], ())
            fields = tuple([row for row in rows if row.name not in later])
            out[current[0]] = Table(*current, fields, frozenset(row.key for row in rows))

    for line in whole().splitlines():
        if line.startswith("#"):
            done()
            current, rows = None, []
            if match := HEADING.match(line):
                code = match["code"]
                current = (match["record"] or match["message"], int(code, 16) if code else None)
        elif current is not None and (match := ROW.match(line)):
            rows.append(field(int(match["key"]), match["name"], match["type"]))
    done()
    return out


def messages() -> list[Table]:
    return [table for table in tables().values() if table.code is not None]

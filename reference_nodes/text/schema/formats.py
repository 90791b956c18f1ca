"""Regexes for JSON Schema string formats that the grammar engine enforces loosely or does not know. No I/O."""

from __future__ import annotations

YEAR, MONTH31, MONTH30 = "[1-9][0-9]{3}", "(0[13578]|1[02])", "(0[469]|11)"
LEAP = "([1-9][0-9](0[48]|[2468][048]|[13579][26])|([2468][048]|[13579][26])00)"
DAYS = f"{MONTH31}-(0[1-9]|[12][0-9]|3[01])|{MONTH30}-(0[1-9]|[12][0-9]|30)|02-(0[1-9]|1[0-9]|2[0-8])"
DATE = f"({YEAR}-({DAYS})|{LEAP}-02-29)"
HOUR = "([01][0-9]|2[0-3]):[0-5][0-9]"
TIME = rf"{HOUR}:[0-5][0-9](\.[0-9]{{1,6}})?(Z|[+-]{HOUR})"
INNER = "[a-zA-Z0-9-]"
LABEL = f"[a-zA-Z0-9]({INNER}{{0,2}}[a-zA-Z0-9]|{INNER}([a-zA-Z0-9]{INNER}|-[a-zA-Z0-9]){INNER}{{0,58}}[a-zA-Z0-9])?"
FORMATS = {"date": DATE, "date-time": f"{DATE}T{TIME}", "time": TIME, "hostname": rf"{LABEL}(\.{LABEL})*"}
"""Replacements for built-in formats of the engine that accept invalid values, such as impossible dates and times."""
HOST_LENGTH = 253

STANDARD = frozenset((
    *FORMATS, "duration", "email", "idn-email", "idn-hostname", "ipv4", "ipv6", "uri", "uri-reference", "iri",
    "iri-reference", "uuid", "uri-template", "json-pointer", "relative-json-pointer", "regex",
))  # fmt: skip
"""The formats of JSON Schema 2020-12. Any other format is application-specific."""


def _uuid(version: str, variant: str) -> str:
    return f"[0-9a-f]{{8}}-[0-9a-f]{{4}}-{version}[0-9a-f]{{3}}-{variant}[0-9a-f]{{3}}-[0-9a-f]{{12}}"


def _base64(letter: str) -> str:
    return f"({letter}{{4}})*({letter}[AQgw]==|{letter}{{2}}[AEIMQUYcgkosw048]=)?"


UUID = _uuid("[0-9a-f]", "[0-9a-f]")
BYTE = "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
IPV4 = rf"{BYTE}(\.{BYTE}){{3}}"
PYDANTIC = {
    **dict.fromkeys(("path", "file-path", "directory-path", "password", "binary"), ""),
    **{f"uuid{version}": _uuid(version, "[89ab]") for version in "1345678"},
    "base64": _base64("[A-Za-z0-9+/]"),
    "base64url": _base64("[A-Za-z0-9_-]"),
    "ipvanyaddress": IPV4,
    "ipv4interface": f"{IPV4}/(3[0-2]|[12]?[0-9])",
    "fraction": "-?[0-9]+(/[1-9][0-9]*)?",
}
"""Formats that pydantic emits without a pattern. An empty regex allows any string."""
URI_CHAR = "([-A-Za-z0-9._~!$&'()*+,;=:@/?]|%[0-9A-Fa-f]{2})"
NON_JSON_FORMATS = {
    "uuid": UUID,
    "ipv4": IPV4,
    "email": rf"[A-Za-z0-9_+-]+(\.[A-Za-z0-9_+-]+)*@{LABEL}(\.{LABEL})+",
    "uri": rf"[a-z][a-z0-9+.-]*://[A-Za-z0-9.-]+(:[0-9]+)?([/?]{URI_CHAR}*)?(#{URI_CHAR}*)?",
}
"""Regexes for the common values of formats that the engine supports only inside JSON."""
ZOD_DURATION = r"^P(?:(\d+W)|(?!.*W)(?=\d|T\d)(\d+Y)?(\d+M)?(\d+D)?(T(?=\d)(\d+H)?(\d+M)?(\d+([.,]\d+)?S)?)?)$"
"""The pattern that zod emits with the format ``duration``. It is redundant: every such duration matches it."""

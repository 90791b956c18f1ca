"""Decode user-supplied text files and split them into lines or table rows.

Windows editors and spreadsheets may add a byte order mark or save as UTF-16. Encodings that can be detected from the
bytes are supported. Legacy code pages are never guessed.
"""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Callable
from pathlib import Path

from dsdpmodels.disk import from_json as from_json
from reference_nodes.errors import NodeError

ERROR_CONTEXT_CHARS = 24
"""Number of characters before a decoding error that its message quotes."""
SEPARATORS = ",;\t|"
TITLE_ROWS = 10
"""Maximum number of rows to search for a table's header."""
csv.field_size_limit(1 << 27)


class TextError(NodeError, ValueError):
    """The text cannot be decoded or parsed unambiguously."""

    code = "text"


def decode(data: bytes, source: str) -> str:
    r"""Decode ``data`` as UTF-8, or as UTF-16 or UTF-32 if a byte order mark or its zero bytes indicate that.

    Line endings are normalized to ``\n``.

    :param source: the text's name in error messages, such as a path or "the prompt".

    Raises :class:`TextError` naming the line.
    """
    encoding = json.detect_encoding(data)  # RFC 4627, section 3: by byte order mark, or the pattern of zero bytes
    try:
        text = data.decode(encoding).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        before = data[: error.start].decode(encoding, "ignore")
        line = before.count("\n") + 1
        after = before.rpartition("\n")[2][-ERROR_CONTEXT_CHARS:]
        what = f"byte 0x{data[error.start]:02x}" if error.start < len(data) else "truncated character"
        where = f" after {after!r}" if after else ""
        name = encoding.removesuffix("-sig").upper()
        raise TextError(
            f"{source} is not valid {name}: {what} in line {line}{where}.",
            "Save it as UTF-8, or convert it: iconv -f WINDOWS-1252 -t UTF-8 (-f takes its current encoding).",
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read(path: Path) -> str:
    """Read a file and :func:`decode` it. Raises :class:`TextError`, OSError."""
    return decode(path.read_bytes(), str(path))


def lines(text: str) -> list[str]:
    """Split ``text`` at newlines.

    Unlike ``str.splitlines``, this does not split at characters that may occur in a line: U+2028, U+0085, form feeds.
    """
    found = text.split("\n")
    return found if found[-1] else found[:-1]


def table(
    text: str, source: str, is_head: Callable[[list[str]], bool]
) -> tuple[str, list[tuple[int, dict[str, str]]]] | None:
    """Parse a table exported by a spreadsheet. Return None if there is no header row near the top.

    The result is the separator and, for each non-empty row, (line number, cells by lowercase column name).

    :param is_head: returns whether these lowercased cells are the header.

    Raises :class:`TextError` for a row with more cells than the header.
    """
    hinted = text[:4].lower() == "sep="  # a line that Excel writes and reads
    rest = text.partition("\n")[2] if hinted else text
    for separator in SEPARATORS:
        reader = csv.reader(io.StringIO(rest, newline=""), delimiter=separator, skipinitialspace=True)
        names: list[str] | None = None
        rows = []
        for row in reader:
            line = reader.line_num + hinted
            if names is None:
                head = [cell.strip().lower() for cell in row]
                if is_head(head):
                    names = head
                elif reader.line_num >= TITLE_ROWS:
                    break
            elif any(cell.strip() for cell in row[len(names) :]):
                raise TextError(
                    f"{source}, line {line}: {len(row)} columns, but the header has {len(names)}; a cell that contains "
                    f"{separator!r} must be in quotes"
                )
            elif any(cell.strip() for cell in row):
                rows.append((line, dict(zip(names, row))))
        if names is not None:
            return separator, rows
    return None


def typed(text: str, what: str) -> str:
    """Return the command-line argument ``text``, or raise :class:`TextError` if it has undecodable bytes."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        byte = ord(text[error.start]) & 0xFF
        raise TextError(
            f"{what} has a byte (0x{byte:02x}) that is not text in this terminal's encoding.",
            "Use a UTF-8 terminal, or pass `-` and supply the text on stdin.",
        ) from None
    return text

"""Text that a person wrote, saved or exported: the one place where bytes become text and text becomes lines.

Editors on Windows put a byte order mark before a text or save it as UTF-16, spreadsheets do both. What the bytes say of
themselves is used; what they do not say (an old code page) is never guessed.
"""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Callable
from pathlib import Path

from dsdpmodels.disk import from_json as from_json
from reference_nodes.errors import NodeError

SHOWN = 24
"""Characters before a fault that are quoted."""
SEPARATORS = ",;\t|"
TITLE_ROWS = 10
"""Rows that may stand above the names of a table's columns."""
csv.field_size_limit(1 << 27)


class TextError(NodeError, ValueError):
    """A text that cannot be read for certain."""

    code = "text"


def decode(data: bytes, source: str) -> str:
    r"""The text of ``data``: UTF-8, or UTF-16 and UTF-32 with their mark or with the zeros that give them away.

    Lines end in ``\n``, whoever wrote them.

    :param source: what people call the text, for the message: a path, "the prompt".

    Raises :class:`TextError` naming the line.
    """
    encoding = json.detect_encoding(data)  # RFC 4627, section 3: by the mark, else by where the zeros are
    try:
        text = data.decode(encoding).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        before = data[: error.start].decode(encoding, "ignore")
        line = before.count("\n") + 1
        after = before.rpartition("\n")[2][-SHOWN:]
        what = f"byte 0x{data[error.start]:02x}" if error.start < len(data) else "its end"
        where = f" after {after!r}" if after else ""
        name = encoding.removesuffix("-sig").upper()
        raise TextError(
            f"{source} is not {name}: {what} in line {line}{where}.",
            "Save it as UTF-8, or convert it: iconv -f WINDOWS-1252 -t UTF-8 (with the encoding that it has).",
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read(path: Path) -> str:
    """The text of a file, as :func:`decode` gives it. Raises :class:`TextError`, OSError."""
    return decode(path.read_bytes(), str(path))


def lines(text: str) -> list[str]:
    """Lines without their ends.

    Unlike ``str.splitlines`` it leaves alone what may stand inside a line: U+2028, U+0085, form feeds.
    """
    found = text.split("\n")
    return found if found[-1] else found[:-1]


def table(
    text: str, source: str, is_head: Callable[[list[str]], bool]
) -> tuple[str, list[tuple[int, dict[str, str]]]] | None:
    """A table as spreadsheets save it: its separator, and (line, cells by the names of their columns in lower case) of
    each row that has any. None: no row near the top names the columns.

    :param is_head: whether these cells, in lower case, are the names.

    Raises :class:`TextError` for a row with more cells than names.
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
                    f"{source}, line {line}: {len(row)} columns under {len(names)} names; a text that holds "
                    f"{separator!r} has to stand in quotes"
                )
            elif any(cell.strip() for cell in row):
                rows.append((line, dict(zip(names, row))))
        if names is not None:
            return separator, rows
    return None


def typed(text: str, what: str) -> str:
    """A text from the command line, if the terminal's encoding could read all of it. Raises :class:`TextError`."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        byte = ord(text[error.start]) & 0xFF
        raise TextError(
            f"{what} has a byte (0x{byte:02x}) that is not text in this terminal's encoding.",
            "Use a UTF-8 terminal, or put the text into a file and give `-` with the file as stdin.",
        ) from None
    return text

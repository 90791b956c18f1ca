"""Split user-supplied text into lines or table rows."""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterator, Sequence

from dsdpmodels.files._text import TextError

SEPARATORS = ",;\t|"
TITLE_ROWS = 10
"""Maximum number of rows to search for a table's header."""
csv.field_size_limit(1 << 27)


def lines(text: str) -> list[str]:
    """Split ``text`` at newlines.

    Unlike ``str.splitlines``, this does not split at characters that may occur in a line: U+2028, U+0085, form feeds.
    """
    found = text.split("\n")
    return found if found[-1] else found[:-1]


def table(
    text: str, source: str, is_head: Callable[[list[str]], bool], separators: str = SEPARATORS
) -> tuple[str, list[tuple[int, dict[str, str]]]] | None:
    """Parse a table exported by a spreadsheet. Return None if there is no header row near the top.

    The result is the separator and, for each non-empty row, (line number, cells by lowercase column name).

    :param is_head: returns whether these lowercased cells are the header.
    :param separators: the characters that may separate cells, in the order in which they are tried.

    Raises :class:`TextError` for a row with more cells than the header, or with ambiguous quotes.
    """
    found = lines(text)
    first = text[:4].lower() == "sep="  # a line that Excel writes and reads
    for separator in separators:
        for index, line in enumerate(found[first : first + TITLE_ROWS], first):
            cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
            if is_head(names := [cell.strip().lower() for cell in cells]):
                return separator, list(_rows(found, index, names, separator, source))
    return None


def _rows(
    found: Sequence[str], header: int, names: list[str], separator: str, source: str
) -> Iterator[tuple[int, dict[str, str]]]:
    """Yield the rows below the line with the index ``header``."""
    if repeated := [name for name in names if name and names.count(name) > 1]:
        raise TextError(f"{source}, line {header + 1}: several columns are named {repeated[0]!r}; rename one")
    body = (f"{line}\n" for line in found[header + 1 :])
    # A leading space is part of a cell, unless the header has one too.
    reader = csv.reader(body, delimiter=separator, skipinitialspace=f"{separator} " in found[header], strict=True)
    # Spreadsheets quote cells in a TSV file, but the format has no quoting, so typed quotes may be text.
    may_be_typed = separator == "\t" and '"' not in found[header]
    line = header + 2
    try:
        for row in reader:
            if any(cell.strip() for cell in row[len(names) :]):
                raise TextError(
                    f"{source}, line {line}: {len(row)} columns, but the header has {len(names)}; a cell that contains "
                    f"{separator!r} must be in quotes"
                )
            if may_be_typed and {f'"{cell}"' for cell in row}.intersection(found[line - 1].split("\t")):
                raise TextError(
                    f"{source}, line {line}: it is not clear whether the quotes around a cell are part of its text; "
                    'write """text""" to keep them, or else remove them or save the table as CSV'
                )
            if any(cell.strip() for cell in row):
                yield line, dict(zip(names, row))
            line = header + 2 + reader.line_num
    except csv.Error:
        raise TextError(
            f"{source}, line {line}: a cell starts with a quote, but does not end with one; put the whole cell in "
            'quotes and double those inside it, as in """To be"" is from which play?"'
        ) from None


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

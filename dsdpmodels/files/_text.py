"""Decode the text files and pipes that users supply. This is the only place where their bytes become text.

Text is UTF-8, unless it starts like UTF-16 or UTF-32, as Windows editors and shells may save it. Legacy code pages
cannot be told apart, so they are refused.
"""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Iterator
from pathlib import Path

from dsdproto.errors import NodeError

ERROR_CONTEXT_CHARS = 24
"""Number of characters before a decoding error that its message quotes."""


class TextError(NodeError, ValueError):
    """The text cannot be decoded or parsed unambiguously."""

    code = "text"


def read_text(path: Path) -> str:
    """Read a file and :func:`decode` it. Raises :class:`TextError`, OSError."""
    return decode(path.read_bytes(), str(path))


def decode(data: bytes, source: str) -> str:
    r"""Return the text, without a byte order mark and with ``\n`` as its line ending.

    :param source: the text's name in error messages, such as a path or "the prompt".

    Raises :class:`TextError` naming the line.
    """
    return "".join(_decode(io.BufferedReader(io.BytesIO(data)), source, io.TextIOWrapper.read))


def read_lines(stream: io.BufferedReader, source: str) -> Iterator[str]:
    """Like :func:`decode`, but yield each line as soon as it arrives, without its line ending."""
    return (line.removesuffix("\n") for line in _decode(stream, source, io.TextIOWrapper.readline))


def _decode(stream: io.BufferedReader, source: str, read_next: Callable[[io.TextIOWrapper], str]) -> Iterator[str]:
    encoding = json.detect_encoding(stream.peek(4))  # RFC 4627, section 3
    line = 1
    reader = io.TextIOWrapper(stream, encoding)
    try:
        while text := read_next(reader):
            if "\0" in text:
                raise _not_text(source)
            yield text.removeprefix("\ufeff") if line == 1 else text
            line += text.count("\n")
    except UnicodeDecodeError as error:
        if encoding == "utf-8" and b"\0" in error.object:
            raise _not_text(source) from None
        before = error.object[: error.start].decode(error.encoding, "ignore")
        line += before.count("\n")
        after = before.rpartition("\n")[2][-ERROR_CONTEXT_CHARS:]
        where = f"in line {line} after {after!r}" if after else f"in line {line}"
        name = encoding.removesuffix("-sig").upper()
        raise TextError(
            f"{source} is not valid {name}: byte 0x{error.object[error.start]:02x} {where}.",
            "Save it as UTF-8, or convert it: iconv -f WINDOWS-1252 -t UTF-8 (-f takes its current encoding).",
        ) from None
    finally:
        if not stream.closed:
            reader.detach()  # The caller owns the stream.


def _not_text(source: str) -> TextError:
    return TextError(f"{source} is not a text file: it has zero bytes.", "Save it as plain text in UTF-8.")

"""Translate JSON Schema patterns (JavaScript regexes) to the grammar engine's syntax (Rust regexes). No I/O.

Validators disagree on a few characters: what counts as whitespace, and what a dot matches. A translated pattern allows
only what they all accept. Every step is linear in the pattern's length, because Python's ``re`` blocks other threads.
"""

from __future__ import annotations

import re
import string
from collections.abc import Iterator, Sequence

CHAR_OR_ESCAPE = re.compile(
    r"\\u[dD][89abAB]\w\w\\u[dD][c-fC-F]\w\w|\\[pPux]\{[^{}]{1,64}\}|\\u\w{4}|\\x\w\w|\\c[a-zA-Z]|\\?.", re.DOTALL
)
"""One character or one escape sequence."""
SYNTAX = re.compile(r"\(\?<?[=!]|\(\?P?<\w+>|\(\?[a-zA-Z-]*[:)]|\{(?:\d+(?:,\d*)?|,\d+)\}|[()|^$*+?]")
"""Regex syntax other than characters and classes: groups, quantifiers, anchors and alternation."""
CLOSED_LATER = re.compile(r"(?:[^\[\]\\]|\\.)*+\]")
UNSUPPORTED_SYNTAX = re.compile(r"\(\?<?[=!]|\\[bBk1-9]")
"""Unsupported syntax: look-around, word boundaries and backreferences."""
NARROW_WHITESPACE, WIDE_WHITESPACE = r"[\s--\x85]", r"[\s\x1c-\x1f\x{feff}]"
ANY = r"[\s\S]"


class Unenforceable(ValueError):
    """A pattern or schema uses a feature that the grammar engine cannot enforce. The message names the feature."""


def translate_pattern(pattern: str) -> list[str]:
    """Return engine patterns whose common matches all match ``pattern``. Raises :class:`Unenforceable`."""
    pieces, found = list(_tokenize(pattern)), []
    dotall = any(piece.startswith("(?") and "s" in piece and "<" not in piece for piece in pieces)
    at = 1
    # A look-ahead at the very start becomes a second pattern for the same string.
    if pieces[:1] == ["^"] and _end(pieces, 0, "|") == len(pieces):
        while at < len(pieces) and pieces[at] in ("(?=", "(?!") and (end := _end(pieces, at + 1, ")")) < len(pieces):
            inner = pieces[at + 1 : end]
            found.append(
                f"^({_translate_pieces(inner, dotall)})" if pieces[at] == "(?=" else _negative_lookahead(inner)
            )
            at = end + 1
    return [_translate_pieces([*pieces[:1], *pieces[at:]], dotall), *found]


def to_full_match(pattern: str) -> str:
    """Convert a translated pattern to a full-match regex without anchors, as a Lark terminal requires.

    Raises :class:`Unenforceable`.
    """
    return _unanchored(list(_tokenize(pattern)), False, False)


def _unanchored(pieces: list[str], anchored_start: bool, anchored_end: bool) -> str:
    """Remove anchors. ``anchored_start`` and ``anchored_end`` say whether an anchor precedes or follows the pieces."""
    options, at = [], 0
    while at <= len(pieces):
        end = _end(pieces, at, "|")
        inner, at = pieces[at:end], end + 1
        begins, ends = inner[:1] in (["^"], [r"\A"]), inner[-1:] in (["$"], [r"\z"])
        inner = inner[begins : len(inner) - ends]
        if inner[:1] == ["("] and _end(inner, 1, ")") == len(inner) - 1:
            options.append(_unanchored(inner[1:-1], anchored_start or begins, anchored_end or ends))
        elif {"^", "$"} & set(inner):
            raise Unenforceable("an unsupported anchor (^ or $) in the middle of the regex")
        else:
            options.append(
                f"{ANY}*" * (not (anchored_start or begins)) + "".join(inner) + f"{ANY}*" * (not (anchored_end or ends))
            )
    return f"({'|'.join(options)})"


def literal(text: str) -> str:
    """Escape text so that it matches literally."""
    return "".join(map(_escape_char, text))


def _tokenize(pattern: str) -> Iterator[str]:
    """Split a pattern into characters, escapes, whole classes and syntax elements."""
    at = 0
    while at < len(pattern):
        if pattern[at] == "[":
            end = _class_end(pattern, at)
        else:
            found = SYNTAX.match(pattern, at) or CHAR_OR_ESCAPE.match(pattern, at)
            assert found is not None
            end = found.end()
        yield pattern[at:end]
        at = end


def _class_end(pattern: str, begin: int) -> int:
    at = begin + 1 + pattern.startswith("^", begin + 1)
    # In JavaScript, `[^]` matches any character. But `[^]]` is meant as Python reads it: anything but a bracket.
    if pattern.startswith("]", at) and CLOSED_LATER.match(pattern, at + 1):
        at += 1
    for char in CHAR_OR_ESCAPE.finditer(pattern, at):
        if char[0] == "]":
            return char.end()
    raise Unenforceable(f"a character class that lacks its closing `]`, at offset {begin} of the regex")


def _end(pieces: Sequence[str], begin: int, wanted: str) -> int:
    """Return the index of the first ``wanted`` outside any group opened from ``begin`` on, or else the length."""
    depth = 0
    for at in range(begin, len(pieces)):
        if pieces[at] == wanted and not depth:
            return at
        depth += pieces[at].startswith("(") - (pieces[at].endswith(")") and pieces[at][0] in "()")
    return len(pieces)


def _translate_pieces(pieces: Sequence[str], dotall: bool) -> str:
    """Translate pieces to the engine's syntax. ``dotall``: the ``s`` flag is set, so a dot matches any character."""
    for piece in pieces:
        if UNSUPPORTED_SYNTAX.fullmatch(piece):
            kind = "look-around" if piece[0] == "(" else "a word boundary" if piece[1] in "bB" else "a back-reference"
            raise Unenforceable(f"{kind}, `{piece}` (unsupported regex syntax)")
    return "".join(piece if SYNTAX.fullmatch(piece) or (dotall and piece == ".") else _set(piece) for piece in pieces)


def _negative_lookahead(pieces: Sequence[str]) -> str:
    """Translate the negative look-ahead ``(?!pieces)``. Only forms that schema generators emit are supported."""
    pieces = pieces[1:] if pieces[:1] == ["^"] else pieces
    anywhere, whole = pieces[:2] == [".", "*"], pieces[1:] == ["*", "$"]
    letters = pieces[:1] if whole else pieces[2:] if anywhere else pieces
    if 0 < len(letters) <= 32 and not any(
        SYNTAX.fullmatch(each) or UNSUPPORTED_SYNTAX.fullmatch(each) for each in letters
    ):
        sets = [_set(letter, wide=True) for letter in letters]
        first, last = sets[0], sets[-1]
        if whole:
            return rf"[^{first}\n]"
        if not anywhere:
            return "^" + "".join(f"($|[^{each}]|{each}" for each in sets[:-1]) + f"($|[^{last}]" + ")" * len(sets)
        if len(sets) == 1:
            return f"^[^{first}]*$"
        if sets == [first, first]:
            return f"^([^{first}]|{first}[^{first}])*{first}?$"
    raise Unenforceable("look-around, `(?!`")


def _set(piece: str, wide: bool = False) -> str:
    """Translate a character or class. ``wide`` includes the characters that validators disagree on."""
    if piece == ".":
        return r"[^\n]" if wide else r"[^\n\r\x{2028}\x{2029}]"
    if not piece.startswith("["):
        return _translate_char(piece, wide)
    negated = piece.startswith("[^")
    chars = CHAR_OR_ESCAPE.findall(piece[1 + negated : -1])
    if not chars or {r"\s", r"\S"} <= set(chars):
        return ANY if negated != bool(chars) else f"[^{ANY}]"
    members, at = [], 0
    while at < len(chars):
        ranged = (
            chars[at + 1 : at + 2] == ["-"]
            and at + 2 < len(chars)
            and not any(map(_is_class_escape, chars[at : at + 3]))
        )
        ends = chars[at : at + 3 : 2] if ranged else chars[at : at + 1]
        members.append("-".join(r"\x08" if char == r"\b" else _translate_char(char, wide != negated) for char in ends))
        at += 3 if ranged else 1
    return f"[{'^' * negated}{''.join(members)}]"


def _is_class_escape(char: str) -> bool:
    return char[0] == "\\" and char[1:2] in tuple("dDsSwWpP")


def _translate_char(char: str, wide: bool) -> str:
    if len(char) == 1 or not (char[1].isascii() and char[1].isalnum()):
        return _escape_char(char[-1])
    if char == r"\s":
        return WIDE_WHITESPACE if wide else NARROW_WHITESPACE
    if char == r"\S":
        return f"[^{NARROW_WHITESPACE if wide else WIDE_WHITESPACE}]"
    if char[1] == "c" and len(char) == 3:
        return rf"\u{ord(char[2]) % 32:04x}"
    if char[1] == "u" and char[6:8] == r"\u" and all(digit in string.hexdigits for digit in char[2:6] + char[8:]):
        return bytes.fromhex(char[2:6] + char[8:]).decode("utf-16-be")
    return {r"\0": r"\u0000", r"\Z": r"\z"}.get(char, char)


def _escape_char(letter: str) -> str:
    """Escape a character. In Rust, ``&&``, ``--`` and ``~~`` are class operators, and ``\\<`` is a word boundary."""
    return f"\\{letter}" if letter in r"\.+*?()|[]{}^$&-~" else letter

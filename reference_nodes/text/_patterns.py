"""Patterns of schemas, which are JavaScript's, in the syntax of the engine, which is Rust's. No I/O.

Validators differ in a few letters: what is a blank, and what a dot takes. Here a pattern allows only what all of them
do. Every step is linear in the length of the pattern, since Python's ``re`` keeps all other threads waiting.
"""

from __future__ import annotations

import re
import string
from collections.abc import Iterator, Sequence

SIGN = re.compile(
    r"\\u[dD][89abAB]\w\w\\u[dD][c-fC-F]\w\w|\\[pPux]\{[^{}]{1,64}\}|\\u\w{4}|\\x\w\w|\\c[a-zA-Z]|\\?.", re.DOTALL
)
"""One letter, or one escape."""
SYNTAX = re.compile(r"\(\?<?[=!]|\(\?P?<\w+>|\(\?[a-zA-Z-]*[:)]|\{(?:\d+(?:,\d*)?|,\d+)\}|[()|^$*+?]")
"""What is neither a letter nor a class."""
CLOSED_LATER = re.compile(r"(?:[^\[\]\\]|\\.)*+\]")
UNKEPT = re.compile(r"\(\?<?[=!]|\\[bBk1-9]")
"""Look-around, the borders of words, and references to groups."""
SURELY_BLANK, PERHAPS_BLANK = r"[\s--\x85]", r"[\s\x1c-\x1f\x{feff}]"
ANY = r"[\s\S]"


class Unkept(ValueError):
    """A pattern asks for something that the engine cannot keep; the text says what."""


def translated(pattern: str) -> list[str]:
    """Patterns for the engine, such that a text which fits all of them fits ``pattern``. Raises :class:`Unkept`."""
    pieces, found = list(_pieces(pattern)), []
    dots = any(piece.startswith("(?") and "s" in piece and "<" not in piece for piece in pieces)
    at = 1
    # Look-ahead at the very beginning is a second pattern for the same text.
    if pieces[:1] == ["^"] and _end(pieces, 0, "|") == len(pieces):
        while at < len(pieces) and pieces[at] in ("(?=", "(?!") and (end := _end(pieces, at + 1, ")")) < len(pieces):
            inner = pieces[at + 1 : end]
            found.append(f"^({_written(inner, dots)})" if pieces[at] == "(?=" else _without(inner))
            at = end + 1
    return [_written([*pieces[:1], *pieces[at:]], dots), *found]


def whole_text(pattern: str) -> str:
    """For a terminal of Lark, which has no anchors: the texts in which a translated pattern is found.

    Raises :class:`Unkept`.
    """
    return _unanchored(list(_pieces(pattern)), False, False)


def _unanchored(pieces: list[str], begun: bool, ended: bool) -> str:
    """``begun``, ``ended``: an anchor stands before the pieces, or behind them."""
    options, at = [], 0
    while at <= len(pieces):
        end = _end(pieces, at, "|")
        inner, at = pieces[at:end], end + 1
        begins, ends = inner[:1] in (["^"], [r"\A"]), inner[-1:] in (["$"], [r"\z"])
        inner = inner[begins : len(inner) - ends]
        if inner[:1] == ["("] and _end(inner, 1, ")") == len(inner) - 1:
            options.append(_unanchored(inner[1:-1], begun or begins, ended or ends))
        elif {"^", "$"} & set(inner):
            raise Unkept("an anchor in its middle")
        else:
            options.append(f"{ANY}*" * (not (begun or begins)) + "".join(inner) + f"{ANY}*" * (not (ended or ends)))
    return f"({'|'.join(options)})"


def literal(text: str) -> str:
    """The pattern of just this text."""
    return "".join(map(_letter, text))


def _pieces(pattern: str) -> Iterator[str]:
    """Letters, escapes, whole classes and pieces of syntax."""
    at = 0
    while at < len(pattern):
        if pattern[at] == "[":
            end = _class_end(pattern, at)
        else:
            found = SYNTAX.match(pattern, at) or SIGN.match(pattern, at)
            assert found is not None
            end = found.end()
        yield pattern[at:end]
        at = end


def _class_end(pattern: str, begin: int) -> int:
    at = begin + 1 + pattern.startswith("^", begin + 1)
    # To JavaScript `[^]` is any letter. Who writes `[^]]` means what Python reads: any letter but the bracket.
    if pattern.startswith("]", at) and CLOSED_LATER.match(pattern, at + 1):
        at += 1
    for sign in SIGN.finditer(pattern, at):
        if sign[0] == "]":
            return sign.end()
    raise Unkept(f"a class that is not closed, from character {begin} on")


def _end(pieces: Sequence[str], begin: int, wanted: str) -> int:
    """Where ``wanted`` first stands outside of all groups that begin from here on; the length if nowhere."""
    depth = 0
    for at in range(begin, len(pieces)):
        if pieces[at] == wanted and not depth:
            return at
        depth += pieces[at].startswith("(") - (pieces[at].endswith(")") and pieces[at][0] in "()")
    return len(pieces)


def _written(pieces: Sequence[str], dots: bool) -> str:
    """``dots``: a flag lets the dot take every letter."""
    for piece in pieces:
        if UNKEPT.fullmatch(piece):
            kind = "look-around" if piece[0] == "(" else "a word's border" if piece[1] in "bB" else "a back-reference"
            raise Unkept(f"{kind}, `{piece}`")
    return "".join(piece if SYNTAX.fullmatch(piece) or (dots and piece == ".") else _set(piece) for piece in pieces)


def _without(pieces: Sequence[str]) -> str:
    """For texts that do not begin with a match of ``pieces``, in the forms that generators of schemas write."""
    pieces = pieces[1:] if pieces[:1] == ["^"] else pieces
    anywhere, whole = pieces[:2] == [".", "*"], pieces[1:] == ["*", "$"]
    letters = pieces[:1] if whole else pieces[2:] if anywhere else pieces
    if 0 < len(letters) <= 32 and not any(SYNTAX.fullmatch(each) or UNKEPT.fullmatch(each) for each in letters):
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
    raise Unkept("look-around, `(?!`")


def _set(piece: str, wide: bool = False) -> str:
    """A letter or a class. ``wide``: with the letters that validators differ in; else without them."""
    if piece == ".":
        return r"[^\n]" if wide else r"[^\n\r\x{2028}\x{2029}]"
    if not piece.startswith("["):
        return _sign(piece, wide)
    negated = piece.startswith("[^")
    signs = SIGN.findall(piece[1 + negated : -1])
    if not signs or {r"\s", r"\S"} <= set(signs):
        return ANY if negated != bool(signs) else f"[^{ANY}]"
    members, at = [], 0
    while at < len(signs):
        ranged = signs[at + 1 : at + 2] == ["-"] and at + 2 < len(signs) and not any(map(_many, signs[at : at + 3]))
        ends = signs[at : at + 3 : 2] if ranged else signs[at : at + 1]
        members.append("-".join(r"\x08" if sign == r"\b" else _sign(sign, wide != negated) for sign in ends))
        at += 3 if ranged else 1
    return f"[{'^' * negated}{''.join(members)}]"


def _many(sign: str) -> bool:
    return sign[0] == "\\" and sign[1:2] in tuple("dDsSwWpP")


def _sign(sign: str, wide: bool) -> str:
    if len(sign) == 1 or not (sign[1].isascii() and sign[1].isalnum()):
        return _letter(sign[-1])
    if sign == r"\s":
        return PERHAPS_BLANK if wide else SURELY_BLANK
    if sign == r"\S":
        return f"[^{SURELY_BLANK if wide else PERHAPS_BLANK}]"
    if sign[1] == "c" and len(sign) == 3:
        return rf"\u{ord(sign[2]) % 32:04x}"
    if sign[1] == "u" and sign[6:8] == r"\u" and all(digit in string.hexdigits for digit in sign[2:6] + sign[8:]):
        return bytes.fromhex(sign[2:6] + sign[8:]).decode("utf-16-be")
    return {r"\0": r"\u0000", r"\Z": r"\z"}.get(sign, sign)


def _letter(letter: str) -> str:
    """To Rust ``&&``, ``--`` and ``~~`` are operators in a class, and ``\\<`` is the beginning of a word."""
    return f"\\{letter}" if letter in r"\.+*?()|[]{}^$&-~" else letter

"""GBNF as a Lark grammar with the same texts. No I/O.

llama.cpp matches letter by letter. The engine first cuts a text into lexemes, each as long as it can be, and never
takes a cut back: in ``name "." ext`` the name would swallow the dot. No cut can go wrong in two cases, and only these
are written here. A grammar without recursion is one lexeme, which is also the fastest. In any other one, each lexeme
is one letter.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from graphlib import CycleError, TopologicalSorter

from dsdproto.registry import MAX_GRAMMAR
from reference_nodes.text._gbnf import Choice, Expression, GbnfError, Letters, Repeat, Rule, Sequence, Text, read_gbnf

ROOT = "root"
LARK = re.compile(r"^[ \t]*+(?:%llguidance\b|start[ \t]*+:(?!:=))", re.MULTILINE)
EMPTY = Sequence(())


def as_lark(text: str) -> str:
    """A grammar in Lark, as it is or from GBNF. Raises :class:`GbnfError`."""
    if LARK.search(text):
        return text
    rules = _used(read_gbnf(text))
    try:
        TopologicalSorter({name: set(_names(body)) for name, body in rules.items()}).prepare()
        letter = "R"  # Lark makes lexemes of names in capitals.
    except CycleError:
        letter = "r"
    names = {name: f"{letter}{number}" for number, name in enumerate(rules)}
    written, size = [f"start: {names[ROOT]}\n"], 0
    for name, body in rules.items():
        written.append(f"{names[name]}: ")
        for piece in _written(body, names.__getitem__, whole=letter == "R"):
            if (size := size + len(piece)) > MAX_GRAMMAR:
                raise GbnfError(f"written for the engine, it has more than {MAX_GRAMMAR} characters")
            written.append(piece)
        written.append("\n")
    return "".join(written)


def _used(rules: Mapping[str, Expression]) -> dict[str, Expression]:
    """Those that the root leads to, the root first."""
    found: dict[str, Expression] = {}
    left = [ROOT]
    while left:
        if (name := left.pop()) in found:
            continue
        if name not in rules:
            raise GbnfError(f"the rule `{name}` is missing")
        found[name] = _looped(name, rules[name])
        left += _names(rules[name])
    return found


def _names(expression: Expression) -> Iterator[str]:
    """Of the rules that it refers to."""
    left = [expression]
    while left:
        match left.pop():
            case Rule(name):
                yield name
            case Sequence(parts) | Choice(parts):
                left += parts
            case Repeat(part):
                left.append(part)


def _looped(name: str, body: Expression) -> Expression:
    """``x ::= a x | b`` as ``a* b``: an Earley parser slows down with each round of such recursion."""
    again, out = _split(name, body)
    if again is None:
        return body
    if out is None:
        raise GbnfError(f"the rule `{name}` never ends")
    return Sequence((Repeat(again, 0, None), out))


def _split(name: str, body: Expression) -> tuple[Expression | None, Expression | None]:
    """(what stands before the rule's own name at its very end, what ends otherwise); None where there is nothing."""
    match body:
        case Rule() if body.name == name:
            return EMPTY, None
        case Sequence(parts) if parts:
            again, out = _split(name, parts[-1])
            if again is not None:
                return Sequence((*parts[:-1], again)), out and Sequence((*parts[:-1], out))
        case Choice(parts):
            ways = [_split(name, part) for part in parts]
            return _one_of([way for way, _ in ways]), _one_of([way for _, way in ways])
        case Repeat(part, 0, 1):
            again, out = _split(name, part)
            if again is not None:
                return again, _one_of([out, EMPTY])
    return None, body


def _one_of(options: list[Expression | None]) -> Expression | None:
    given = tuple(option for option in options if option is not None)
    return Choice(given) if given else None


def _written(expression: Expression, called: Callable[[str], str], whole: bool) -> Iterator[str]:
    """In Lark, as one item. ``whole``: a string may be one lexeme."""
    match expression:
        case Rule(name):
            yield called(name)
        case Text("") | Sequence(()) | Repeat(_, _, 0):
            yield '""'
        case Text(letters) if whole:
            yield f"/{''.join(map(_letter, map(ord, letters)))}/"
        case Text(letters):
            yield f"({' '.join(f'/{_letter(ord(letter))}/' for letter in letters)})"
        case Letters(ranges, negated):
            members = ("-".join(map(_letter, dict.fromkeys(ends))) for ends in ranges)
            yield f"/[{'^' * negated}{''.join(members)}]/"
        case Sequence(parts) | Choice(parts):
            for number, part in enumerate(parts):
                yield "(" if not number else "|" if isinstance(expression, Choice) else " "
                yield from _written(part, called, whole)
            yield ")"
        case Repeat(part, least, most):
            yield "("
            yield from _written(part, called, whole)
            yield f"{{{least},{'' if most is None else most}}})"


def _letter(code: int) -> str:
    return chr(code) if chr(code).isalnum() or code == 32 else f"\\x{code:02x}" if code < 256 else f"\\x{{{code:x}}}"

"""Convert GBNF to an equivalent Lark grammar for the grammar engine, llguidance. No I/O.

llama.cpp matches character by character. The engine first splits text into lexemes, greedily and without backtracking:
in ``name "." ext``, the name would swallow the dot. The output therefore takes one of two forms that cannot be split
wrongly. A grammar without recursion becomes a single lexeme, which is also fastest. In any other grammar, each lexeme
is one character.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from graphlib import CycleError, TopologicalSorter

from dsdproto.registry import MAX_GRAMMAR
from reference_nodes.text.grammar.gbnf import (
    CharClass,
    Choice,
    Expression,
    GbnfError,
    Repeat,
    Rule,
    Sequence,
    Text,
    read_gbnf,
)

ROOT = "root"
LARK = re.compile(r"^[ \t]*+(?:%llguidance\b|start[ \t]*+:(?!:=))", re.MULTILINE)
EMPTY = Sequence(())


def as_lark(text: str) -> str:
    """Return a Lark grammar unchanged, or convert a GBNF grammar to Lark. Raises :class:`GbnfError`."""
    if LARK.search(text):
        return text
    rules = _reachable(read_gbnf(text))
    try:
        TopologicalSorter({name: set(_names(body)) for name, body in rules.items()}).prepare()
        letter = "R"  # In Lark, uppercase names are lexemes.
    except CycleError:
        letter = "r"
    names = {name: f"{letter}{number}" for number, name in enumerate(rules)}
    written, size = [f"start: {names[ROOT]}\n"], 0
    for name, body in rules.items():
        written.append(f"{names[name]}: ")
        for piece in _to_lark(body, names.__getitem__, whole=letter == "R"):
            if (size := size + len(piece)) > MAX_GRAMMAR:
                raise GbnfError(f"after conversion to Lark, the grammar has more than {MAX_GRAMMAR} characters")
            written.append(piece)
        written.append("\n")
    return "".join(written)


def _reachable(rules: Mapping[str, Expression]) -> dict[str, Expression]:
    """Return the rules that are reachable from the root, starting with the root."""
    found: dict[str, Expression] = {}
    stack = [ROOT]
    while stack:
        if (name := stack.pop()) in found:
            continue
        if name not in rules:
            raise GbnfError(f"the rule `{name}` is missing from the grammar")
        found[name] = _without_right_recursion(name, rules[name])
        stack += _names(rules[name])
    return found


def _names(expression: Expression) -> Iterator[str]:
    """Yield the names of the rules that an expression refers to."""
    stack = [expression]
    while stack:
        match stack.pop():
            case Rule(name):
                yield name
            case Sequence(parts) | Choice(parts):
                stack += parts
            case Repeat(part):
                stack.append(part)


def _without_right_recursion(name: str, body: Expression) -> Expression:
    """Rewrite ``x ::= a x | b`` as ``a* b``, because an Earley parser slows down with each level of right recursion."""
    loop, base = _split(name, body)
    if loop is None:
        return body
    if base is None:
        raise GbnfError(f"the rule `{name}` never ends: every alternative is recursive")
    return Sequence((Repeat(loop, 0, None), base))


def _split(name: str, body: Expression) -> tuple[Expression | None, Expression | None]:
    """Split a rule into (what precedes a trailing self-reference, the other alternatives). Either may be None."""
    match body:
        case Rule() if body.name == name:
            return EMPTY, None
        case Sequence(parts) if parts:
            loop, base = _split(name, parts[-1])
            if loop is not None:
                return Sequence((*parts[:-1], loop)), base and Sequence((*parts[:-1], base))
        case Choice(parts):
            splits = [_split(name, part) for part in parts]
            return _one_of([half for half, _ in splits]), _one_of([half for _, half in splits])
        case Repeat(part, 0, 1):
            loop, base = _split(name, part)
            if loop is not None:
                return loop, _one_of([base, EMPTY])
    return None, body


def _one_of(options: list[Expression | None]) -> Expression | None:
    given = tuple(option for option in options if option is not None)
    return Choice(given) if given else None


def _to_lark(expression: Expression, rule_name: Callable[[str], str], whole: bool) -> Iterator[str]:
    """Yield an expression as one Lark item, in pieces. With ``whole``, a string may be a single lexeme."""
    match expression:
        case Rule(name):
            yield rule_name(name)
        case Text("") | Sequence(()) | Repeat(_, _, 0):
            yield '""'
        case Text(letters) if whole:
            yield f"/{''.join(map(_letter, map(ord, letters)))}/"
        case Text(letters):
            yield f"({' '.join(f'/{_letter(ord(letter))}/' for letter in letters)})"
        case CharClass(ranges, negated):
            members = ("-".join(map(_letter, dict.fromkeys(ends))) for ends in ranges)
            yield f"/[{'^' * negated}{''.join(members)}]/"
        case Sequence(parts) | Choice(parts):
            for number, part in enumerate(parts):
                yield "(" if not number else "|" if isinstance(expression, Choice) else " "
                yield from _to_lark(part, rule_name, whole)
            yield ")"
        case Repeat(part, least, most):
            yield "("
            yield from _to_lark(part, rule_name, whole)
            yield f"{{{least},{'' if most is None else most}}})"


def _letter(code: int) -> str:
    return chr(code) if chr(code).isalnum() or code == 32 else f"\\x{code:02x}" if code < 256 else f"\\x{{{code:x}}}"

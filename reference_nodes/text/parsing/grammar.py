"""Lark grammars for reasoning and tool calls in a model's own format. The parser accepts all that they allow.

Delimiters such as ``<tool_call>`` are spelled as Lark atoms: string literals and special token IDs.
"""

from __future__ import annotations

from collections.abc import Sequence

from reference_nodes.text.parsing.dialect import Dialect
from reference_nodes.text.parsing.formats import ARGUMENTS, ID, NAME, CallFormat, Envelope, Slot
from reference_nodes.text.parsing.rules import ANY, Rules, either
from reference_nodes.text.parsing.schemas import Arguments
from reference_nodes.text.parsing.values import quoted

OPTIONAL_NEWLINES = r"/\n{0,2}/"
CALL_ID = "/[A-Za-z0-9]{1,9}/"


def thought_grammar(
    dialect: Dialect, in_reasoning: bool, answer: str, prefix: str, is_text: bool, may_reason: bool = True
) -> str:
    """Return the ``start`` rule and its helpers, for a reasoning block followed by the rule named ``answer``.

    :param in_reasoning: the prompt ends inside the reasoning block; otherwise the block is optional.
    :param prefix: prefix for the names of the added rules.
    :param dialect: the model's output format, with its reasoning and tool call delimiters.
    :param is_text: the response is text for the user, which some formats start with a header.
    :param may_reason: False rules out the optional block.
    """
    fmt, rules = dialect.thought, Rules(dialect.tokens, prefix)
    assert fmt is not None
    # Any text without the end delimiter, followed by that delimiter.
    reasoning = rules.closed(rules.without(ANY, fmt.end), rules.atoms(fmt.end + fmt.opener))
    # Formats without a start-of-message delimiter may put newlines after the reasoning.
    reasoning += "" if fmt.opener else f" {OPTIONAL_NEWLINES}"
    if is_text and dialect.answer_tags:  # One token may span both tags, and the model needs it to end its reasoning.
        reasoning += f" ({rules.delimiter(dialect.answer_tags[0])} {OPTIONAL_NEWLINES})?"
    if not in_reasoning:
        # Some templates leave it to the model to open its first message.
        opener = f"({rules.delimiter(fmt.opener)})?" if fmt.opener else ""
        reasoning = f"{opener} ({rules.delimiter(fmt.begin)} {reasoning})?" if may_reason else opener
    return (
        f"start: {reasoning} {rules.delimiter(fmt.words[0]) if is_text and fmt.words else ''} {answer}\n{rules.text()}"
    )


def calls_grammar(
    dialect: Dialect,
    tools: Sequence[tuple[str, str, str]],
    *,
    several: bool,
    demanded: bool,
    answer: str | None,
    unenforced: set[str] | None = None,
) -> str:
    """Return a Lark grammar for the part of a response after the reasoning.

    :param tools: for each tool, its name, its argument schema as prepared for the engine, and its name in errors.
    :param several: allow any number of calls.
    :param demanded: the response must consist only of calls.
    :param answer: the schema of a response without calls; None allows any text.
    :param unenforced: receives the keywords of lenient schemas that this format cannot enforce.

    Raises RequestError for a schema that cannot be enforced in this format.
    """
    fmt, reasoning, rules = dialect.calls, dialect.thought, Rules(dialect.tokens)
    call_atoms = _call(rules, fmt, tools)
    if unenforced is not None:
        unenforced |= rules.unenforced
    more_calls = []
    if several and fmt.between is not None:
        loose = fmt.between == "\n"  # Templates of one format differ in the newlines between and after calls.
        more_calls = [
            f"({OPTIONAL_NEWLINES if loose else rules.delimiter(fmt.between)} {' '.join(call_atoms)})*",
            *([OPTIONAL_NEWLINES] if loose else []),
        ]
    atoms = [*rules.atoms(fmt.opening), *call_atoms, *more_calls, *rules.atoms(fmt.closing)]
    calls = " ".join([OPTIONAL_NEWLINES, *atoms] if reasoning and not reasoning.opener and not fmt.anchored else atoms)
    # Some formats put a header before text for the user.
    header = rules.delimiter(reasoning.words[0]) if reasoning and reasoning.words else ""
    if demanded:
        start = calls
    elif answer is not None:
        start = f"{header} %json {answer} | {calls}"
    elif fmt.anchored:  # A call cannot follow text in this format, so the response is one or the other.
        text = ANY if header else r"/([^{\[\s][\s\S]*)?/"  # which does not begin as JSON does
        start = f"{header} {rules.lexeme(_without_reasoning(dialect, text))} | {calls}"
    else:
        text = rules.without(_without_reasoning(dialect, ANY), fmt.lead)
        start = f"({rules.closed(text, atoms)}){'*' if several else '?'} {rules.lexeme(text)}"
    return f"start: {start}\n{rules.text()}"


def _without_reasoning(dialect: Dialect, text: str) -> str:
    """Exclude text that opens a reasoning block. Otherwise, tool calls mentioned in it would be constrained too."""
    if dialect.thought is None or dialect.thought.opener:
        return text
    return f"({text} & ~(/\\s*/ {quoted(dialect.thought.begin.strip())} {ANY}))"


def _call(rules: Rules, fmt: CallFormat, tools: Sequence[tuple[str, str, str]]) -> list[str]:
    """Return the grammar atoms of one call: the parts common to all tools, around a choice between the tools."""
    elements = list(fmt.elements())
    first, last = elements.index(NAME), elements.index(ARGUMENTS)
    envelope_start = next((at for at, each in enumerate(fmt.call) if isinstance(each, Envelope)), len(elements))

    def atoms(start: int, end: int, name: str = "") -> list[str]:
        found: list[str] = []
        for at, element in enumerate(elements[start:end], start):
            if isinstance(element, Slot):
                spelling = quoted(name)[1:-1] if at >= envelope_start else name  # In JSON, it needs escapes.
                found.append(CALL_ID if element is ID else quoted(spelling))
            elif isinstance(element, str):
                found += rules.atoms(element)
            else:
                found.append(rules.rule(either(map(rules.delimiter, filter(None, element))) + "?" * ("" in element)))
        return found

    # The lexer does not backtrack. If Muse's "to=" were a lexeme of its own, "to=search" would begin "to=self".
    joined = fmt.lead.lstrip() if fmt.anchored and fmt.call[1:2] == (NAME,) else ""

    def option(name: str, schema: str, param: str) -> str:
        head = [quoted(joined + name), *atoms(first + 1, last, name)] if joined else atoms(first, last, name)
        return " ".join([*head, Arguments(rules, fmt, schema, param).grammar()])

    common = rules.atoms(fmt.lead.removesuffix(joined)) if joined else atoms(0, first)
    return [*common, rules.rule(either(option(*tool) for tool in tools)), *atoms(last + 1, len(elements))]

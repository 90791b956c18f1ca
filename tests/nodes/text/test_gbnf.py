"""Differential tests of GBNF against llama.cpp's grammar engine."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from llguidance import LLMatcher, LLTokenizer

from dsdpmodels.grammar._matcher import build
from dsdproto.registry import GrammarKind
from reference_nodes.text.grammar.gbnf import GbnfError
from reference_nodes.text.grammar.lark import as_lark
from tests.support.llama_tokens import LlamaTokens
from tests.support.tiny_gguf import write_gguf

END = 257
"""The tiny vocabulary's end token. Every other token used here is the byte with its id."""
BYTES = LLTokenizer("byte")
LETTERS = 'ab.-]^&"\\/ \nжé😀'
ESCAPES = dict(zip('\n"\\]-^é😀', (r"\n", r"\"", r"\\", r"\]", r"\x2d", r"\x5e", r"\u00e9", r"\U0001F600")))
RULE_NAMES = ("root", "start", "A", "a", "a-b")


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LlamaTokens]:
    found = LlamaTokens(write_gguf(tmp_path_factory.mktemp("gbnf") / "tiny.gguf"))
    yield found
    found.close()


def compile_gbnf(grammar: str) -> LLMatcher:
    return build(BYTES, GrammarKind.LARK, as_lark(grammar).encode())


def match_with_llguidance(matcher: LLMatcher, text: str) -> tuple[bool, bool]:
    """Return whether the text is a valid prefix, and whether it is a complete match."""
    state, data = matcher.deep_copy(), list(text.encode())
    is_prefix = state.try_consume_tokens(data) == len(data)
    return is_prefix, is_prefix and state.is_accepting()


def match_with_llama_cpp(llama: LlamaTokens, grammar: str, text: str) -> tuple[bool, bool]:
    data = text.encode()
    count = llama.count_accepted(grammar, [*data, END])
    assert count is not None, "llama.cpp rejected the grammar"
    return count >= len(data), count > len(data)


def random_grammar(rng: random.Random) -> str:
    """Each rule's first alternative refers only to later rules, so every valid prefix can be completed."""
    names = RULE_NAMES[: rng.randint(1, len(RULE_NAMES))]

    def letter() -> str:
        found = rng.choice(LETTERS[: rng.choice((3, 3, len(LETTERS)))])
        return ESCAPES.get(found, found)

    def item(known: tuple[str, ...], depth: int) -> str:
        kind = rng.choice(("text", "text", "class", "class", "any", "rule", "rule", "group"))
        if kind == "rule" and known:
            found = rng.choice(known)
        elif kind == "group" and depth < 2:
            found = f"({' | '.join(sequence(known, depth + 1) for _ in range(rng.randint(1, 3)))})"
        elif kind == "class":
            members = [rng.choice((letter(), letter(), "a-z", r"\u0400-\u04FF", " -/")) for _ in range(2)]
            found = f"[{rng.choice(('', '', '^'))}{''.join(members)}]"
        else:
            found = "." if kind == "any" else f'"{"".join(letter() for _ in range(rng.randint(1, 3)))}"'
        if depth:  # llama.cpp tracks every parse, and nested repetitions have millions.
            return found + rng.choice(("", "", "?"))
        return found + rng.choice(("", "", "", "", "*", "+", "?", "{2}", "{0,2}", "{1,}", "{ 2, 3 }", "{0}"))

    def sequence(known: tuple[str, ...], depth: int) -> str:
        return " ".join(item(known, depth) for _ in range(rng.choice((0, 1, 2, 2, 3, 3)))) or '""'

    rules = []
    for number, name in enumerate(names):
        alternatives = [sequence(names[number + 1 :], 0)]
        for _ in range(rng.choice((0, 0, 1, 2))):
            alternatives.append(f'"{letter()}" {rng.choice((name, f"{name}?", sequence(names, 0)))}')
        rules.append(f"{name} ::= {' | '.join(alternatives)}{rng.choice(('', ' # start: a'))}")
    return rng.choice(("\n", "\r\n", "\n\n")).join(rules)


def compare_random_grammars(llama: LlamaTokens, seeds: range) -> None:
    compared = 0
    for seed in seeds:
        rng = random.Random(seed)
        grammar = random_grammar(rng)
        if llama.count_accepted(grammar, ()) is None:
            continue  # llama.cpp cannot repeat an expression that may be empty.
        matcher, compared = compile_gbnf(grammar), compared + 1
        for _ in range(3):
            text = ""
            for _ in range(6):
                results = {letter: match_with_llama_cpp(llama, grammar, text + letter) for letter in ("", *LETTERS)}
                for letter, expected in results.items():
                    assert match_with_llguidance(matcher, text + letter) == expected, (
                        f"seed {seed}: {text + letter!r} in\n{grammar}"
                    )
                if not (onward := [letter for letter, (is_prefix, _) in results.items() if letter and is_prefix]):
                    break
                text += rng.choice(onward[: rng.choice((3, len(onward)))])
    assert compared > len(seeds) // 2


def test_random_grammars_match_llama_cpp(llama: LlamaTokens) -> None:
    compare_random_grammars(llama, range(60))


@pytest.mark.campaign
def test_many_random_grammars_match_llama_cpp(llama: LlamaTokens) -> None:
    compare_random_grammars(llama, range(60, 5000))


@pytest.mark.parametrize(
    ("grammar", "text"),
    [
        ('root ::= name "." ext\nname ::= [a-z.]+\next ::= "txt" | "md"', "a.txt"),
        ('root ::= (num "=" num "\\n")+\nnum ::= [0-9]+ ws | "(" num ")" ws\nws ::= [ \\t\\n]*', "1=(1)\n"),
        ('root ::= "A: " .*', "A: x\ny"),
        (r"root ::= [\u0400-\u04FF]+ [+-] [a-]", "жук--"),
        ('root ::= ("a"+)? "b" "c"+?', "ab"),
        ('root ::= start\nstart ::= "\\[" a A\na ::= "x"\nA ::= "y"\nA ::= "z"', "[xz"),
        ('root ::= [^\\n] root | ""', "long " * 100),
        ('root ::= "a" ws "b"\nws ::= ([ \\t\\n] ws)?', f"a{' ' * 300}b"),
        ("root ::= [\\x00-\\U0010FFFF] [^\\uD800-\\uE000]", "😀😀"),
    ],
)
def test_texts_that_a_greedy_lexer_would_miss(llama: LlamaTokens, grammar: str, text: str) -> None:
    assert (
        match_with_llguidance(compile_gbnf(grammar), text) == match_with_llama_cpp(llama, grammar, text) == (True, True)
    )


def test_extensions_of_0_3_0_are_accepted() -> None:
    grammar = 'root ::= sum_of\n  | "\\."\nsum_of ::= sum_of "+" [0-9] | [0-9]'
    assert [match_with_llguidance(compile_gbnf(grammar), text)[1] for text in ("1+2+3", ".", "+")] == [
        True,
        True,
        False,
    ]
    assert as_lark('  start: "a"') == '  start: "a"'


@pytest.mark.parametrize(
    ("grammar", "message"),
    [
        ('a ::= "x"', "`root` is missing"),
        ("root ::= b", "`b` is missing"),
        ('root ::= "a" root', "`root` never ends"),
        ('root ::= "a"\nb ::= <[7]>', "cannot name tokens.*line 2 before '<\\[7\\]>'"),
        ('root ::= "a', 'the closing `"` is missing, in line 1 at the end of the line'),
        ('root ::= ("a"', r"`\)` is expected"),
        (r"root ::= [\q]", "unknown escape sequence"),
        (r'root ::= "\uD800"', r"U\+D800 is not a valid character"),
        ("root ::= []", "class is empty"),
        ('root ::= "a"{3,2}', "min <= max"),
        ("root ::= " + "(" * 5000, "100 levels"),
        ('root ::= "a"' + "?" * 5000, "100 levels"),
        (f'root ::= "(" root ")" | "{"a" * 60_000}"', "more than 131072 characters"),
    ],
    ids=lambda value: value[:30],
)
def test_unsupported_syntax_is_named(grammar: str, message: str) -> None:
    with pytest.raises(GbnfError, match=message):
        as_lark(grammar)


PIECES = st.sampled_from([*'"[]()|*+?{},.^-\\#<\n a0ж', " ::= ", "root", r"\x4", r"\u00e9", '"a"', "[a-z]", "{1,2}"])


@settings(max_examples=300, deadline=None, derandomize=True)
@given(pieces=st.lists(PIECES, max_size=12))
def test_any_text_is_a_grammar_for_the_engine_or_refused(pieces: list[str]) -> None:
    try:
        compile_gbnf("root ::= " + "".join(pieces))
    except GbnfError as error:
        assert "line" in str(error) or "rule" in str(error)

"""How the families of models write thoughts and calls, as rows of data.

A *mark* is text that a form prescribes. Grammars write it as it stands here, and the reader takes it with any white
space between its words. To add a family, add a row, and a template that writes it to the tests.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum


@dataclass(frozen=True, slots=True)
class ThoughtForm:
    """How a model sets its thoughts apart."""

    begin: str
    end: str
    opener: str = ""
    """where an answer consists of messages: stands between ``end``, which ends each of them, and the next one"""
    words: tuple[str, ...] = ()
    """begin a message that is meant for the user; the first one is the usual one"""
    strays: tuple[str, ...] = ()
    """headers without a message, which models write before the real header"""


THINK = ThoughtForm("<think>", "</think>")
THOUGHTS = (
    ThoughtForm(
        "<|channel|>analysis<|message|>", "<|end|>", "<|start|>assistant",
        ("<|channel|>final<|message|>", "<|channel|>commentary<|message|>",
         "<|channel|>final <|constrain|> json<|message|>", "<|channel|>final <|constrain|> JSON<|message|>",
         "<|channel|>commentary to=assistant<|message|>"),
        ("<|channel|>commentary to=assistant", "<|channel|>analysis to=assistant", "<|channel|>commentary"),
    ),
    ThoughtForm(" to=self<|message|>", "<|eom|>", "<|start|>assistant", (" to=user<|message|>", "<|message|>")),
    ThoughtForm("<|content_thinking|>", "<|end_message|>", "<|message_model|>", ("<|content_text|>",)),
    ThoughtForm("<|channel>thought\n", "\n<channel|>"),
    ThoughtForm("[THINK]", "[/THINK]"),
    ThoughtForm("<|START_THINKING|>", "<|END_THINKING|>"),
    ThoughtForm("<seed:think>", "</seed:think>"),
    THINK,
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Notation:
    """How values are written."""

    quote: str = '"'
    """around strings; empty: an argument that is a string stands as it is, and any other one is JSON"""
    comma: str = ", "
    colon: str = ": "
    sorts: bool = False
    """arguments come in the order of the alphabet"""


JSON, PYTHON, UNQUOTED = Notation(), Notation("'"), Notation("")
GEMMA = Notation('<|"|>', ",", ":", sorts=True)
"""Its strings have no escapes, its keys have no quotes, and all its objects are sorted."""


class Slot(Enum):
    """What differs from call to call."""

    NAME = "name"
    ID = "id"
    ARGUMENTS = "arguments"


NAME, ID, ARGUMENTS = Slot


@dataclass(frozen=True, slots=True)
class Envelope:
    """A JSON object that holds name and arguments. The reader takes its members in any order."""

    usual: tuple[str | Slot, ...]


Element = str | tuple[str, ...] | Slot | Envelope
"""A mark, a choice of marks, or what stands between marks."""


@dataclass(frozen=True, slots=True)
class CallForm:
    """How a model writes calls: ``opening``, then one ``call`` or several with ``between``, then ``closing``."""

    name: str
    """rows of one name are spellings of one form, and a model may use any of them"""
    call: tuple[Element, ...]
    opening: str = ""
    between: str | None = ""
    """None: an answer has one call at most"""
    closing: str = ""
    pair: tuple[str, str, str] | None = None
    """marks before an argument's key, between key and value, and behind the value; None: arguments are one object"""
    notation: Notation = JSON
    anchored: bool = False
    """a call begins a message, and never stands behind words"""

    @property
    def lead(self) -> str:
        """The mark that calls begin with; empty: there is none."""
        return self.opening or (self.call[0] if isinstance(self.call[0], str) else "")

    @property
    def tail(self) -> str:
        """The mark that follows the arguments."""
        return self.call[-1] if isinstance(self.call[-1], str) else ""

    def without_lead(self) -> CallForm | None:
        """Return the form without its outer opening tag, if an inner tag still identifies a call."""
        first = self.call[0]
        if self.anchored or not isinstance(first, str):
            return None
        inner = first if self.opening else first.partition("\n")[2]
        return replace(self, opening="", call=(inner, *self.call[1:])) if inner else None

    def elements(self) -> Iterator[str | tuple[str, ...] | Slot]:
        """Of one call, as it is usually written."""
        for element in self.call:
            yield from element.usual if isinstance(element, Envelope) else (element,)

    def marks(self) -> Iterator[str]:
        """All that it has."""
        for element in (self.opening, *self.elements(), self.between, self.closing, self.pair):
            yield from choices_of(element) if isinstance(element, str | tuple) else ()


def choices_of(mark: str | tuple[str, ...]) -> tuple[str, ...]:
    return (mark,) if isinstance(mark, str) else mark


def _envelope(arguments: str = "arguments") -> Envelope:
    return Envelope(('{"name": "', NAME, f'", "{arguments}": ', ARGUMENTS, "}"))


def hermes(gap: str, arguments: str = "arguments") -> CallForm:
    """JSON within ``<tool_call>``. ``gap``: between the marks and the JSON."""
    return CallForm("Hermes", (f"<tool_call>{gap}", _envelope(arguments), f"{gap}</tool_call>"), between="\n")


def bare_json(arguments: str) -> CallForm:
    """An answer that is nothing but JSON. ``arguments``: what it calls them."""
    return CallForm("JSON", (_envelope(arguments),), between=None, anchored=True)


def _xml(name: str, tag: str, gap: str) -> CallForm:
    call = (f"<{tag}>\n<function=", NAME, ">\n", ARGUMENTS, f"</function>\n</{tag}>")
    return CallForm(
        name, call, between="\n", pair=("<parameter=", f">{gap}", f"{gap}</parameter>\n"), notation=UNQUOTED
    )


def _glm(gap: str) -> CallForm:
    pair = ("<arg_key>", f"</arg_key>{gap}<arg_value>", f"</arg_value>{gap}")
    call = ("<tool_call>", NAME, gap, ARGUMENTS, "</tool_call>")
    return CallForm("GLM", call, between=gap, pair=pair, notation=UNQUOTED)


HERMES, BARE = hermes("\n"), bare_json("arguments")
_MISTRAL = CallForm("Mistral", ("[TOOL_CALLS]", NAME, "[ARGS]", ARGUMENTS))
_CHANNEL = ("<|channel|>commentary", "<|channel|>analysis", "")
_CONTENT = (
    " <|constrain|>json",
    "<|constrain|>json",
    " <|constrain|> json",
    " <|constrain|>JSON",
    " <|constrain|> JSON",
    " json",
    " JSON",
    " code",
    "",
)
CALLS = (
    HERMES,
    hermes(""),
    _xml("Qwen XML", "tool_call", "\n"),
    _xml("Seed XML", "seed:tool_call", ""),
    _glm(""),
    _glm("\n"),
    CallForm("Gemma 4", ("<|tool_call>call:", NAME, ARGUMENTS, "<tool_call|>"), notation=GEMMA),
    CallForm(
        "LFM", (NAME, "(", ARGUMENTS, ")"), "<|tool_call_start|>[", ", ", "]<|tool_call_end|>", ("", "=", ""), PYTHON
    ),
    _MISTRAL,
    replace(_MISTRAL, call=("[TOOL_CALLS]", NAME, "[CALL_ID]", ID, "[ARGS]", ARGUMENTS)),
    CallForm(
        "Mistral", (Envelope((*_envelope().usual[:-1], ', "id": "', ID, '"}')),), "[TOOL_CALLS][", ", ", "]"
    ),
    CallForm("Mistral", (_envelope(),), "[TOOL_CALLS][", ", ", "]"),
    CallForm(
        "Harmony", (_CHANNEL, " to=functions.", NAME, _CHANNEL, _CONTENT, "<|message|>", ARGUMENTS), between=None,
        anchored=True,
    ),
    CallForm(
        "Muse",
        (" to=", NAME, '<|message|><atem:function_calls>\n<atem:invoke name="', NAME, '">\n', ARGUMENTS,
         "</atem:invoke>\n</atem:function_calls>"),
        between="<|eom|><|start|>assistant", pair=('<atem:parameter name="', '">', "</atem:parameter>\n"),
        notation=UNQUOTED, anchored=True,
    ),
    CallForm(
        "Inkling", (NAME, "<|content_invoke_tool_json|>", Envelope(('{"name":"', NAME, '","args":', ARGUMENTS, "}")),
                    "<|end_message|>"),
        between="<|message_model|>", notation=Notation('"', ",", ":", sorts=True), anchored=True,
    ),
    CallForm(
        "MiniMax", ('<invoke name="', NAME, '">\n', ARGUMENTS, "</invoke>\n"), "<minimax:tool_call>\n", "",
        "</minimax:tool_call>", ('<parameter name="', '">', "</parameter>\n"), UNQUOTED,
    ),
    CallForm(
        "Kimi K2", ("<|tool_call_begin|>functions.", NAME, ":", ID, "<|tool_call_argument_begin|>", ARGUMENTS,
                    "<|tool_call_end|>"),
        "<|tool_calls_section_begin|>", "", "<|tool_calls_section_end|>",
    ),
    CallForm(
        "DeepSeek V3", ("<｜tool▁call▁begin｜>", NAME, "<｜tool▁sep｜>", ARGUMENTS, "<｜tool▁call▁end｜>"),
        "<｜tool▁calls▁begin｜>", "", "<｜tool▁calls▁end｜>",
    ),
    CallForm(
        "Cohere",
        (Envelope(('{"tool_call_id": "', ID, '", "tool_name": "', NAME, '", "parameters": ', ARGUMENTS, "}")),),
        "<|START_ACTION|>[\n    ", ",\n    ", "\n]<|END_ACTION|>",
    ),
    CallForm("Nemotron 2", (_envelope(),), "<TOOLCALL>[", ", ", "]</TOOLCALL>"),
    CallForm("Granite 3", (_envelope(),), "<|tool_call|>[", ", ", "]"),
    BARE,
    bare_json("parameters"),
)  # fmt: skip

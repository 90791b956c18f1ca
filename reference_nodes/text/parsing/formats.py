"""The reasoning and tool-call formats of the model families, as data.

Grammars enforce each delimiter exactly as written here, while the parser accepts any whitespace between its words.
To add a family, add an entry here, and a chat template that uses it to the tests.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum


@dataclass(frozen=True, slots=True)
class ReasoningFormat:
    """The delimiters of a model's reasoning."""

    begin: str
    end: str
    opener: str = ""
    """For responses made of messages: the delimiter that opens the next message, after ``end`` has closed one."""
    words: tuple[str, ...] = ()
    """Headers of a message for the user. The first is the usual one."""
    strays: tuple[str, ...] = ()
    """Headers without a message, which models may write before the real header."""

    @property
    def closing(self) -> str:
        """The markup between reasoning and whatever follows it."""
        return self.end + (self.opener or "\n\n")

    @property
    def text_header(self) -> str:
        """The markup before text for the user; empty in most formats."""
        return self.words[0] if self.words else ""


THINK = ReasoningFormat("<think>", "</think>")
THOUGHTS = (
    ReasoningFormat(
        "<|channel|>analysis<|message|>", "<|end|>", "<|start|>assistant",
        ("<|channel|>final<|message|>", "<|channel|>commentary<|message|>",
         "<|channel|>final <|constrain|> json<|message|>", "<|channel|>final <|constrain|> JSON<|message|>",
         "<|channel|>commentary to=assistant<|message|>"),
        ("<|channel|>commentary to=assistant", "<|channel|>analysis to=assistant", "<|channel|>commentary"),
    ),
    ReasoningFormat(" to=self<|message|>", "<|eom|>", "<|start|>assistant", (" to=user<|message|>", "<|message|>")),
    ReasoningFormat("<|content_thinking|>", "<|end_message|>", "<|message_model|>", ("<|content_text|>",)),
    ReasoningFormat("<|channel>thought\n", "\n<channel|>"),
    ReasoningFormat("[THINK]", "[/THINK]"),
    ReasoningFormat("<|START_THINKING|>", "<|END_THINKING|>"),
    ReasoningFormat("<seed:think>", "</seed:think>"),
    THINK,
)  # fmt: skip
ANSWER_TAGS = (("<response>", "</response>"), ("<answer>", "</answer>"), ("<|START_RESPONSE|>", "<|END_RESPONSE|>"))
"""Tags around the text that follows reasoning, as in Granite 3.3, Hunyuan and Command."""


@dataclass(frozen=True, slots=True)
class Notation:
    """The syntax of argument values."""

    quote: str = '"'
    """The string delimiter. If empty, string arguments are written verbatim and all others as JSON."""
    comma: str = ", "
    colon: str = ": "
    sorts: bool = False
    """Whether arguments are in alphabetical order."""
    gemma_style: bool = False
    """Whether strings have no escapes, keys have no quotes, and all objects are sorted."""


JSON, PYTHON, UNQUOTED = Notation(), Notation("'"), Notation("")
GEMMA = Notation('<|"|>', ",", ":", sorts=True, gemma_style=True)


class Slot(Enum):
    """A placeholder for a variable part of a tool call."""

    NAME = "name"
    ID = "id"
    ARGUMENTS = "arguments"


NAME, ID, ARGUMENTS = Slot


@dataclass(frozen=True, slots=True)
class Envelope:
    """A JSON object with the tool's name and arguments. The parser accepts its members in any order."""

    usual: tuple[str | Slot, ...]  # its literal text and placeholders, in the usual order


Element = str | tuple[str, ...] | Slot | Envelope
"""An element of a tool call: a delimiter, a choice of delimiters, a placeholder or a JSON envelope."""


@dataclass(frozen=True, slots=True)
class CallFormat:
    """A tool-call format: ``opening``, then one or more ``call`` separated by ``between``, then ``closing``."""

    name: str
    """Entries with the same name are variants of one format, and a model may use any of them."""
    call: tuple[Element, ...]
    opening: str = ""
    between: str | None = ""
    """None if a response has at most one call."""
    closing: str = ""
    pair: tuple[str, str, str] | None = None
    """Delimiters before a key, between key and value, and after a value; None if arguments are one object."""
    notation: Notation = JSON
    anchored: bool = False
    """Whether a call must start a message, and so never follows text."""

    @property
    def lead(self) -> str:
        """The delimiter that calls begin with; empty if there is none."""
        return self.opening or (self.call[0] if isinstance(self.call[0], str) else "")

    @property
    def tail(self) -> str:
        """The delimiter that follows the arguments."""
        return self.call[-1] if isinstance(self.call[-1], str) else ""

    @property
    def tagged(self) -> bool:
        """Whether markup identifies a call. Bare JSON may just as well be the answer."""
        return bool(self.opening) or len(self.call) > 1

    def without_lead(self) -> CallFormat | None:
        """Return the format without its outer opening tag, if an inner tag still identifies a call."""
        first = self.call[0]
        if self.anchored or not isinstance(first, str):
            return None
        inner = first if self.opening else first.partition("\n")[2]
        return replace(self, opening="", call=(inner, *self.call[1:])) if inner else None

    def elements(self) -> Iterator[str | tuple[str, ...] | Slot]:
        """Yield the elements of one call, in their usual order."""
        for element in self.call:
            yield from element.usual if isinstance(element, Envelope) else (element,)

    def delimiters(self) -> Iterator[str]:
        """Yield every delimiter of the format."""
        for element in (self.opening, *self.elements(), self.between, self.closing, self.pair):
            yield from choices_of(element) if isinstance(element, str | tuple) else ()


def choices_of(delimiter: str | tuple[str, ...]) -> tuple[str, ...]:
    return (delimiter,) if isinstance(delimiter, str) else delimiter


def _envelope(arguments: str = "arguments") -> Envelope:
    return Envelope(('{"name": "', NAME, f'", "{arguments}": ', ARGUMENTS, "}"))


def hermes(gap: str, arguments: str = "arguments") -> CallFormat:
    """Return the format with JSON inside ``<tool_call>`` tags. ``gap`` separates the tags from the JSON."""
    return CallFormat("Hermes", (f"<tool_call>{gap}", _envelope(arguments), f"{gap}</tool_call>"), between="\n")


def bare_json(arguments: str) -> CallFormat:
    """Return the format in which the whole response is a JSON call. ``arguments`` is the arguments' key."""
    return CallFormat("JSON", (_envelope(arguments),), between=None, anchored=True)


def _xml(name: str, tag: str, gap: str) -> CallFormat:
    call = (f"<{tag}>\n<function=", NAME, ">\n", ARGUMENTS, f"</function>\n</{tag}>")
    return CallFormat(
        name, call, between="\n", pair=("<parameter=", f">{gap}", f"{gap}</parameter>\n"), notation=UNQUOTED
    )


def _glm(gap: str) -> CallFormat:
    pair = ("<arg_key>", f"</arg_key>{gap}<arg_value>", f"</arg_value>{gap}")
    call = ("<tool_call>", NAME, gap, ARGUMENTS, "</tool_call>")
    return CallFormat("GLM", call, between=gap, pair=pair, notation=UNQUOTED)


HERMES, BARE = hermes("\n"), bare_json("arguments")
_MISTRAL = CallFormat("Mistral", ("[TOOL_CALLS]", NAME, "[ARGS]", ARGUMENTS))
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
    CallFormat("Gemma 4", ("<|tool_call>call:", NAME, ARGUMENTS, "<tool_call|>"), notation=GEMMA),
    CallFormat(
        "FunctionGemma", ("<start_function_call>call:", NAME, ARGUMENTS, "<end_function_call>"),
        notation=replace(GEMMA, quote="<escape>"),
    ),
    CallFormat(
        "LFM", (NAME, "(", ARGUMENTS, ")"), "<|tool_call_start|>[", ", ", "]<|tool_call_end|>", ("", "=", ""), PYTHON
    ),
    _MISTRAL,
    replace(_MISTRAL, call=("[TOOL_CALLS]", NAME, "[CALL_ID]", ID, "[ARGS]", ARGUMENTS)),
    CallFormat(
        "Mistral", (Envelope((*_envelope().usual[:-1], ', "id": "', ID, '"}')),), "[TOOL_CALLS][", ", ", "]"
    ),
    CallFormat("Mistral", (_envelope(),), "[TOOL_CALLS][", ", ", "]"),
    CallFormat(
        "Harmony", (_CHANNEL, " to=functions.", NAME, _CHANNEL, _CONTENT, "<|message|>", ARGUMENTS), between=None,
        anchored=True,
    ),
    CallFormat(
        "Muse",
        (" to=", NAME, '<|message|><atem:function_calls>\n<atem:invoke name="', NAME, '">\n', ARGUMENTS,
         "</atem:invoke>\n</atem:function_calls>"),
        between="<|eom|><|start|>assistant", pair=('<atem:parameter name="', '">', "</atem:parameter>\n"),
        notation=UNQUOTED, anchored=True,
    ),
    CallFormat(
        "Inkling", (NAME, "<|content_invoke_tool_json|>", Envelope(('{"name":"', NAME, '","args":', ARGUMENTS, "}")),
                    "<|end_message|>"),
        between="<|message_model|>", notation=Notation('"', ",", ":", sorts=True), anchored=True,
    ),
    CallFormat(
        "MiniMax", ('<invoke name="', NAME, '">\n', ARGUMENTS, "</invoke>\n"), "<minimax:tool_call>\n", "",
        "</minimax:tool_call>", ('<parameter name="', '">', "</parameter>\n"), UNQUOTED,
    ),
    CallFormat(
        "Kimi K2", ("<|tool_call_begin|>functions.", NAME, ":", ID, "<|tool_call_argument_begin|>", ARGUMENTS,
                    "<|tool_call_end|>"),
        "<|tool_calls_section_begin|>", "", "<|tool_calls_section_end|>",
    ),
    CallFormat(
        "DeepSeek V3", ("<｜tool▁call▁begin｜>", NAME, "<｜tool▁sep｜>", ARGUMENTS, "<｜tool▁call▁end｜>"),
        "<｜tool▁calls▁begin｜>", "", "<｜tool▁calls▁end｜>",
    ),
    CallFormat(
        "Cohere",
        (Envelope(('{"tool_call_id": "', ID, '", "tool_name": "', NAME, '", "parameters": ', ARGUMENTS, "}")),),
        "<|START_ACTION|>[\n    ", ",\n    ", "\n]<|END_ACTION|>",
    ),
    CallFormat("Nemotron 2", (_envelope(),), "<TOOLCALL>[", ", ", "]</TOOLCALL>"),
    CallFormat("Granite 3", (_envelope(),), "<|tool_call|>[", ", ", "]"),
    BARE,
    bare_json("parameters"),
)  # fmt: skip

"""The streaming parser that splits model output, with its special tokens, into reasoning, text and tool calls.

The parsing methods are generators, which yield until enough text has arrived.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Any, NamedTuple

from reference_nodes.text.parsing.answer_markup import AnswerMarkup
from reference_nodes.text.parsing.cursor import NEWLINES, SPACE, TAG, Cursor, ParseStep, Sink, split_delimiter
from reference_nodes.text.parsing.formats import ARGUMENTS, ID, NAME, CallFormat, Envelope, ReasoningFormat, choices_of
from reference_nodes.text.parsing.pairs import PairReader
from reference_nodes.text.parsing.values import copy_value, quoted

NAME_CHARS = re.compile(r"[A-Za-z0-9_.:/-]*")
UNDECLARED_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.:/-]{0,127}")
"""Stricter, so that ``<tool_call>...</tool_call>`` stays text."""
NAME_KEYS, ARGUMENT_KEYS = ("name", "tool_name"), ("arguments", "parameters", "args")
IGNORED_KEYS = ("id", "tool_call_id", "type")
"""Keys that are ignored in a JSON tool call. An object with any unknown key before its arguments is not a call."""


class Kind(StrEnum):
    """The kind of a span of a response. ``THOUGHT`` is reasoning."""

    THOUGHT = "thought"
    TEXT = "text"
    CALL = "call"
    """The start of a tool call. The span's text is the tool's name."""
    ARGUMENTS = "arguments"
    """More JSON arguments of the latest call."""
    CUT = "cut"
    """The token limit cut off the latest call."""


class Span(NamedTuple):
    """A parsed piece of a response."""

    kind: Kind
    text: str
    at: int = 0
    """For reasoning or text: the character offset in the parser's input."""


@dataclass(frozen=True, slots=True)
class Call:
    """A tool call by the model."""

    name: str
    arguments: str
    """JSON as the model wrote it. Without a grammar, it may be invalid."""
    cut: bool = False
    """Whether the response hit the token limit before the arguments were complete."""


class Calls:
    """Assembles tool calls from their spans."""

    def __init__(self) -> None:
        self._calls: list[tuple[str, list[str]]] = []
        self._cut = False

    def add(self, kind: Kind, text: str) -> None:
        if kind is Kind.CALL:
            self._calls.append((text, []))
        elif kind is Kind.ARGUMENTS:
            self._calls[-1][1].append(text)
        self._cut |= kind is Kind.CUT

    def all(self) -> list[Call]:
        last = len(self._calls) - 1
        return [Call(name, "".join(text), self._cut and n == last) for n, (name, text) in enumerate(self._calls)]


class Reader:
    """Parses a response in chunks of any size, in linear time, and emits each span as soon as it is unambiguous.

    Inside a reasoning block, calls count only if they end the response and the block was never closed.

    :param thoughts: the reasoning formats to recognize.
    :param begun: the text starts inside a reasoning block of the first format.
    :param forms: the tool-call formats to recognize, most likely first.
    :param tools: the tools, in the form that chat templates take.
    :param one: emit only the first call.
    :param words: False if the response consists of calls, so that any text is the start of a truncated call.
    :param lenient: recover from missing, repeated and truncated tags. False if a grammar rules them out.
    :param streamed: tools whose arguments are emitted incrementally; None means all. A malformed call to one of these
        ends as invalid JSON. Other calls are held back until they are complete, and a malformed one is text.
    :param expect_thought: a reasoning block of the first format may lack its opening tag. Text at the start is then
        held back until an end tag shows that it was reasoning, or the response ends.
    :param specials: the model's special tokens. A header that begins with one also counts in the middle of text.
    :param in_text: the input continues the text of a partial response.
    :param markup: removes tags from the text.
    :param undeclared: also recognize calls to tools that are not in ``tools``, so that an agent can correct the model.
        They need their opening tags, and must be outside Markdown code. Otherwise they are text.
    """

    def __init__(
        self,
        thoughts: Sequence[ReasoningFormat] = (),
        begun: bool = False,
        forms: Sequence[CallFormat] = (),
        tools: Iterable[Mapping[str, Any]] = (),
        *,
        one: bool = False,
        words: bool = True,
        lenient: bool = True,
        streamed: Container[str] | None = None,
        expect_thought: bool = False,
        specials: Container[str] = (),
        in_text: bool = False,
        markup: AnswerMarkup | None = None,
        undeclared: bool = False,
    ) -> None:
        self._markup = markup or AnswerMarkup()
        tools = list(tools)
        self._call_reader = partial(Reader, (), False, forms, tools, undeclared=undeclared)
        """Creates a parser for the calls in text that was held back."""
        self._any_name_formats = [fmt for fmt in forms if undeclared and fmt.tagged]
        self._schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in tools}
        self._spellings = _unusual_spellings(self._schemas)
        if lenient:
            forms = list(dict.fromkeys([*forms, *filter(None, (fmt.without_lead() for fmt in forms))]))
        self._reasoning_formats, self._call_formats = thoughts, forms if self._schemas else ()
        self._one, self._allows_text, self._expect_thought = one, words, expect_thought and bool(thoughts)
        self._streamed = self._schemas if streamed is None else streamed
        self._boundaries = tuple(delimiter for fmt in thoughts if fmt.opener for delimiter in (fmt.end, fmt.opener))
        """For formats that split a response into messages: the delimiters that end one message and open the next."""
        self._text_headers = tuple(delimiter for fmt in thoughts for delimiter in fmt.words)
        """Headers that introduce text for the user."""
        self._leads = tuple(
            dict.fromkeys(split_delimiter(fmt.lead)[0] for fmt in self._call_formats if not fmt.anchored)
        )
        """The first tag of each call format that may follow text."""
        headers = (*(fmt.begin for fmt in thoughts), *self._text_headers)
        self._header_tokens = [tag[0] for header in headers if (tag := TAG.match(header)) and tag[0] in specials]
        self._header_offsets: set[int] = set()
        """Where the input has one of those tokens. The same characters in ordinary tokens only mention it."""
        boundary_tags = (split_delimiter(delimiter)[0] for delimiter in self._boundaries)
        self._triggers = (*boundary_tags, *self._leads, *self._header_tokens, *self._markup.triggers)
        """Tags at which plain text may end."""
        delimiters = [
            *(delimiter for fmt in self._call_formats for delimiter in fmt.delimiters()),
            *(f.notation.quote for f in self._call_formats),
        ]
        self._delimiters = "\0".join(
            [*delimiters, *(f.begin + f.end for f in thoughts), *self._boundaries, *self._text_headers]
        )
        self._cursor, self._out = Cursor(lenient=lenient), list[Span]()
        self._calling = False
        """Whether text that may belong to a call is being read, so that every special token is needed."""
        self._rejected = False
        """Whether the latest call was malformed, so that no other format may reinterpret it."""
        self._called = 0
        self._read = 0
        """Position up to which all text has been classified."""
        self._named = False
        """Whether the JSON being parsed has named a tool."""
        self.in_reasoning = begun
        """Whether the input so far ends inside a reasoning block."""
        self._steps = self._parse_response(begun, fresh=not in_text)

    def wants(self, token: str) -> bool:
        """Return whether the parser needs the text of this special token, which comes next."""
        return self._calling or token in self._delimiters

    def push(self, text: str, special: bool = False) -> list[Span]:
        """Add text, and return the spans that are now unambiguous. ``special``: the text is one special token."""
        if special and text in self._header_tokens:
            self._header_offsets.add(len(self._cursor.text))
        self._cursor.text += text
        next(self._steps, None)
        out, self._out = self._out, []
        return out

    def finish(self, cut: bool = False) -> list[Span]:
        """End the input, and return the spans that were held back. ``cut``: the token limit was reached."""
        self._cursor.over, self._cursor.hit_token_limit = True, cut
        return self.push("")

    # ---------------------------------------------------------------- reasoning and text

    def _parse_response(self, begun: bool, fresh: bool) -> ParseStep[None]:
        """Parse the whole response. ``fresh`` is true at the start of a message, and after reasoning or a call."""
        cursor = self._cursor
        if begun:
            yield from self._parse_reasoning(self._reasoning_formats[0])
        while (yield from cursor.peek()):
            fresh |= cursor.at in self._header_offsets
            if (yield from self._markup.skip(cursor, fresh)):
                fresh = True
                continue
            if fresh and cursor.lenient:
                yield from self._stray_headers()
            self._read = start = cursor.at
            if not (fresh and (yield from cursor.take_delimiter(*self._text_headers))):
                if (yield from self._parse_markup(fresh)):
                    fresh = True
                    continue
                # Resuming after the failed attempt, and not after its first character, keeps the time linear.
                reached, cursor.at = max(cursor.at, self._read + 1), self._read
                recover = fresh and cursor.lenient and self._read == start and not self._rejected
                if recover and (reasoning := (yield from self._damaged_header())):
                    yield from cursor.run(NEWLINES)
                    yield from self._parse_reasoning(reasoning)
                    continue
                if recover and cursor.at == 0 and self._expect_thought and (yield from self._is_unopened_reasoning()):
                    yield from self._parse_reasoning(self._reasoning_formats[0])
                    continue
                if cursor.at == self._read:
                    cursor.skip(reached - cursor.at, partial(self._emit_text, Kind.TEXT))
            yield from cursor.until(self._triggers, partial(self._emit_text, Kind.TEXT))
            fresh = False

    def _emit_text(self, kind: Kind, text: str) -> None:
        """Emit the text that the cursor has just consumed."""
        if kind is Kind.TEXT:
            self._markup.add_text(text)
        if text and (self._allows_text or kind is Kind.THOUGHT):
            at = self._cursor.at - len(text)
            if self._out and (last := self._out[-1]).kind is kind and last.at + len(last.text) == at:
                at, text = last.at, self._out.pop().text + text
            self._out.append(Span(kind, text, at))

    def _parse_markup(self, fresh: bool) -> ParseStep[bool]:
        """Consume reasoning, a message boundary or calls. On False, the cursor is at the end of the failed attempt."""
        cursor = self._cursor
        for reasoning in self._reasoning_formats if fresh else ():
            # Looking for repeats of the tag takes the first token of the reasoning, which a budget must count.
            self.in_reasoning = yield from cursor.ahead(cursor.take_delimiter(reasoning.begin, repeats=False))
            if (yield from cursor.take_delimiter(reasoning.begin)):
                yield from cursor.run(NEWLINES)
                yield from self._parse_reasoning(reasoning)
                return True
        if (yield from cursor.take_delimiter(*self._boundaries)):
            yield from self._opener()
            return True
        begin = reached = cursor.at
        self._rejected = False
        for fmt in self._call_formats:
            if (fresh or not fmt.anchored) and not self._rejected:
                cursor.at, cursor.hit_eof, self._named = begin, False, False
                found = yield from self._calls(fmt)
                if cursor.hit_eof and (found or (cursor.hit_token_limit and self._is_call_start(fmt, begin))):
                    cursor.at, found = len(cursor.text), True
                if found:
                    yield from cursor.run(SPACE)
                if found or self._read > begin:
                    return found or not cursor.text[self._read : cursor.at].strip()
                reached = max(reached, cursor.at)
        cursor.at = reached
        return False

    def _is_call_start(self, fmt: CallFormat, begin: int) -> bool:
        """Return whether truncated text is certainly the start of a call."""
        if fmt.anchored:  # In a response made of messages, text would have its own header.
            return self._named or bool(self._boundaries)
        return self._cursor.text[begin:].lstrip().startswith(split_delimiter(fmt.lead)[0])

    def _parse_reasoning(self, fmt: ReasoningFormat) -> ParseStep[None]:
        cursor, think = self._cursor, partial(self._emit_text, Kind.THOUGHT)
        self.in_reasoning = True
        self._markup.start_reasoning()
        ends: tuple[str, ...] = (fmt.end, fmt.end.strip())
        if cursor.lenient and fmt.opener:  # The next message ends it too.
            ends += (fmt.opener, fmt.words[0])
        yield from cursor.until((*ends, *self._leads) if cursor.lenient else ends, think)
        # From the first tag of a call on, text is held back until it is known whether the reasoning block is closed.
        held: list[str] = []
        self._calling = True
        closed = yield from cursor.until(ends, held.append)
        self._calling = False
        self.in_reasoning = False
        if closed or cursor.hit_token_limit or not held:
            think("".join(held))
        else:
            self._trailing_calls("".join(held))
        yield from cursor.take_delimiter(fmt.end)
        yield from cursor.run(NEWLINES)
        if fmt.opener:
            yield from self._opener()

    # ---------------------------------------------------------------- recovery

    def _trailing_calls(self, text: str) -> None:
        """Emit the calls at the end of an unclosed reasoning block. ``text`` is its already consumed remainder."""
        reader = self._call_reader(streamed=())
        spans = [*reader.push(text), *reader.finish()]
        count = max((n for n, span in enumerate(spans, 1) if span.kind is Kind.TEXT), default=0)
        if count:
            last = spans[count - 1]
            self._out.append(Span(Kind.THOUGHT, text[: last.at + len(last.text)], self._cursor.at - len(text)))
        for span in spans[count:]:
            self._emit_call(span.kind, span.text)

    def _is_unopened_reasoning(self) -> ParseStep[bool]:
        """Return whether an end tag shows that the response began with reasoning. The cursor stays at the start."""
        cursor, fmt, held = self._cursor, self._reasoning_formats[0], list[str]()
        end = fmt.end.strip()
        yield from cursor.until((end, *self._leads), held.append)
        self._calling = True
        closed = yield from cursor.until((end,), held.append)
        self._calling = False
        closed = closed and (yield from cursor.take_delimiter(f"{end} {fmt.opener}"))
        cursor.at, text = 0, "".join(held)
        # The tag is only mentioned if it has its opening tag, or stands in Markdown code or in a call's arguments.
        if not closed or fmt.begin.strip() in text or text.count("`") % 2:
            return False
        reader = self._call_reader()
        return all(span.kind is not Kind.CUT for span in (*reader.push(text), *reader.finish(cut=True)))

    def _opener(self) -> ParseStep[None]:
        """Consume the opener of the next message, even a damaged one."""
        for fmt in self._reasoning_formats if self._cursor.lenient else ():
            yield from self._cursor.damaged(fmt.opener)

    def _stray_headers(self) -> ParseStep[None]:
        cursor = self._cursor
        for fmt in self._reasoning_formats:
            end = cursor.at
            while (yield from cursor.take_delimiter(*fmt.strays)):
                if not (yield from cursor.ahead(cursor.take_delimiter(TAG.findall(fmt.begin)[0]))):
                    break
                end = cursor.at
            cursor.at = end

    def _damaged_header(self) -> ParseStep[ReasoningFormat | None]:
        """Consume a damaged header of reasoning or text, if one is next. Return the format if it opens reasoning."""
        cursor, start, matches = self._cursor, self._cursor.at, []
        for fmt in self._reasoning_formats:
            for delimiter in (fmt.begin, *fmt.words) if fmt.opener or start == 0 else ():
                # A bare word, such as "final", is text.
                if (yield from cursor.damaged(delimiter)) and not cursor.text[start : cursor.at].strip().isalpha():
                    matches.append((cursor.at, delimiter == fmt.begin, fmt))
                cursor.at = start
        if not matches:
            return None
        end, is_reasoning, fmt = max(matches, key=lambda match: match[:2])
        is_reasoning |= fmt.begin.startswith(cursor.text[start:end])  # Truncated, both headers may look alike.
        # Where text has no header, only an end tag proves that this was reasoning.
        if fmt.opener or (yield from cursor.ahead(cursor.until((fmt.end.strip(),), lambda text: None))):
            cursor.at = end
            return fmt if is_reasoning else None
        return None

    # ---------------------------------------------------------------- calls

    def _calls(self, fmt: CallFormat) -> ParseStep[bool]:
        """Parse calls in one format. On False, the text between :attr:`_read` and the cursor is not a call."""
        cursor = self._cursor
        if not (yield from cursor.take_delimiter(fmt.opening)):
            return False
        if not (yield from self._call(fmt)):
            return False
        while fmt.closing and not ((yield from cursor.take_delimiter(fmt.closing)) or cursor.hit_eof):
            if not (yield from cursor.take_delimiter(fmt.between or "")) or not (yield from self._call(fmt)):
                return False
        return True

    def _call(self, fmt: CallFormat) -> ParseStep[bool]:
        cursor, name = self._cursor, ""
        for element in fmt.call:
            if isinstance(element, Envelope) or element is ARGUMENTS:
                reading = self._arguments(fmt, name) if element is ARGUMENTS else self._envelopes(fmt)
                if not (yield from reading):
                    return False
                cursor.hit_eof = False
                for word in split_delimiter(fmt.tail):  # Some models leave out the end of their last call.
                    yield from cursor.take_delimiter(word)
                self._read = cursor.at
                return True
            if element is NAME:
                if not (name := (yield from self._name(fmt))):
                    return False
            elif element is ID:
                yield from cursor.run(NAME_CHARS)
            elif isinstance(element, str | tuple) and not (yield from cursor.take_delimiter(*choices_of(element))):
                return False
        raise AssertionError(f"bug: the definition of the tool call format {fmt.name} has no place for arguments")

    def _name(self, fmt: CallFormat) -> ParseStep[str]:
        """Consume and return an acceptable tool name, or return an empty string."""
        if name := (yield from self._unusual_name()):  # It may begin with a space.
            return name
        if (yield from self._cursor.run(SPACE)) and (name := (yield from self._unusual_name())):
            return name
        letters = yield from self._cursor.run(NAME_CHARS)
        # A colon may belong to the name, or to the format.
        name = next((name for name in (letters, letters.rpartition(":")[0]) if name in self._schemas), "")
        if not name and fmt in self._any_name_formats and not self._markup.in_code:
            name = letters.rpartition(":")[0] if ":" in fmt.call else letters
            name = name if UNDECLARED_NAME.fullmatch(name) else ""
        self._cursor.at -= len(letters) - len(name) if name else 0
        return name

    def _unusual_name(self) -> ParseStep[str]:
        """Consume and return a declared name whose end :data:`NAME_CHARS` cannot find, or return an empty string."""
        cursor, start = self._cursor, self._cursor.at
        for spelling, name in self._spellings:
            if (yield from cursor.take(spelling)):
                following = yield from cursor.peek()
                if following in ("", ":") or not NAME_CHARS.fullmatch(following):  # A colon may belong to the format.
                    return name
                cursor.at = start
        return ""

    def _deliver(self, name: str, copy: Callable[[Sink], ParseStep[bool]]) -> ParseStep[bool]:
        """Emit a call whose arguments ``copy`` parses. Return False if it is malformed and remains text."""
        cursor, held, atomic = self._cursor, list[str](), name not in self._streamed
        if not atomic:
            self._emit_call(Kind.CALL, name)
        self._calling = True
        complete = yield from copy(held.append if atomic else partial(self._emit_call, Kind.ARGUMENTS))
        self._calling = False
        if unfinished := not complete and cursor.hit_eof:
            cursor.at = len(cursor.text)
        cut = unfinished and cursor.hit_token_limit
        if atomic and not self._deliver_whole(name, "".join(held), cut):
            return False
        if cut:
            self._emit_call(Kind.CUT, "")
        self._read = cursor.at
        return True

    def _deliver_whole(self, name: str, arguments: str, cut: bool = False) -> bool:
        self._rejected = self._cursor.lenient and not cut and not _is_object(arguments)
        if not self._rejected:
            self._emit_call(Kind.CALL, name)
            self._emit_call(Kind.ARGUMENTS, arguments)
        return not self._rejected

    def _emit_call(self, kind: Kind, text: str) -> None:
        self._called += kind is Kind.CALL
        if not self._one or self._called == 1:
            if kind is Kind.ARGUMENTS and self._out and self._out[-1].kind is kind:
                text = self._out.pop().text + text
            self._out.append(Span(kind, text))

    def _arguments(self, fmt: CallFormat, name: str) -> ParseStep[bool]:
        cursor = self._cursor
        if fmt.pair is not None:
            pairs = PairReader(cursor, fmt, name, self._schemas)
            return (yield from pairs.begins()) and (yield from self._deliver(name, pairs.copy))
        yield from cursor.run(SPACE)
        if (yield from cursor.peek()) != "{":
            return False
        return (yield from self._deliver(name, partial(copy_value, cursor, notation=fmt.notation)))

    # ---------------------------------------------------------------- calls that are JSON

    def _envelopes(self, fmt: CallFormat) -> ParseStep[bool]:
        """Parse one or more JSON calls: as a list, or separated as Llama writes them."""
        cursor = self._cursor
        listed = yield from cursor.take_delimiter("[")
        while (yield from self._envelope(fmt)):
            self._read = cursor.at
            if not (yield from cursor.take_delimiter(", {", "; {")):
                if listed:
                    yield from cursor.take_delimiter("]")
                return True
            cursor.at -= 1
        return False

    def _envelope(self, fmt: CallFormat) -> ParseStep[bool]:
        cursor, name, early, called = self._cursor, "", None, False
        more = yield from cursor.take_delimiter("{")
        while more and (yield from cursor.take_delimiter('"')):
            key, value = (yield from cursor.run(NAME_CHARS)), list[str]()
            if not (called or key in (*NAME_KEYS, *ARGUMENT_KEYS, *IGNORED_KEYS)) or not (
                yield from cursor.take_delimiter('" :')
            ):
                return called
            yield from cursor.run(SPACE)
            if key in NAME_KEYS and not name:
                if not ((yield from cursor.take('"')) and (name := (yield from self._name(fmt)))):
                    return False
                self._named = True
                yield from cursor.take('"')
            elif key in ARGUMENT_KEYS and name and not called and (yield from cursor.peek()) == "{":
                if not (called := (yield from self._deliver(name, partial(copy_value, cursor)))):
                    return False
            elif not (yield from copy_value(cursor, value.append)):
                return called
            elif key in ARGUMENT_KEYS:
                early = "".join(value)
            more = yield from cursor.take_delimiter(",")
        if (yield from cursor.take_delimiter("}")) and name and not called:
            return self._deliver_whole(name, _unwrapped(early or "{}"))
        return called


def _unusual_spellings(names: Iterable[str]) -> list[tuple[str, str]]:
    """Return (spelling, name) for the names with other characters than :data:`NAME_CHARS`, longest first.

    A model may write a name verbatim or with JSON's escapes, and may omit the spaces around it.
    """
    declared = list(names)
    spellings = {
        spelling: name
        for name in declared
        if not NAME_CHARS.fullmatch(name)
        for spelling in (name.strip(), quoted(name)[1:-1], json.dumps(name)[1:-1])
    }
    spellings |= {name: name for name in declared if name in spellings or not NAME_CHARS.fullmatch(name)}
    return sorted(spellings.items(), key=lambda item: -len(item[0]))


def _is_object(text: str) -> bool:
    try:
        return isinstance(json.loads(text, parse_int=str), dict)  # Python limits the digits of an int.
    except (ValueError, RecursionError):
        return False


def _unwrapped(arguments: str) -> str:
    """Unwrap arguments that are JSON inside a string, which some models copy from OpenAI's API."""
    with suppress(ValueError):
        if arguments.startswith('"'):
            return str(json.loads(arguments))
    return "{}" if arguments == "null" else arguments

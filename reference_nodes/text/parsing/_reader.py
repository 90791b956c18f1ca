"""The one reader of what models say: text with its special tokens in, thoughts, words and calls out."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Any, NamedTuple

from ._cursor import SPACE, Cursor, Waits, words_of
from ._forms import ARGUMENTS, ID, NAME, CallForm, Element, Envelope, ThoughtForm, choices_of
from ._values import copy_unquoted, copy_value, quoted, types_of

LINE_ENDS = re.compile(r"\n*")
NAME_LETTERS = re.compile(r"[A-Za-z0-9_.:/-]*")
TOOL_NAME = re.compile(r"[A-Za-z0-9_.:/-]{1,128}")
KEY_LETTERS, IDENTIFIER = re.compile(r'[^\n<>"]*'), re.compile(r"[\w.$@-]*")
NAME_KEYS, ARGUMENT_KEYS = ("name", "tool_name"), ("arguments", "parameters", "args")
IDLE_KEYS = ("id", "tool_call_id", "type")
"""Of a call that is a JSON object. With any other key before its arguments it is none."""


class Kind(StrEnum):
    """What a piece of an answer is."""

    THOUGHT = "thought"
    TEXT = "text"
    CALL = "call"
    """a call begins; the piece is the tool's name"""
    ARGUMENTS = "arguments"
    """more JSON of the latest call"""
    CUT = "cut"
    """the answer was cut within the latest call"""


class Span(NamedTuple):
    """A piece of an answer."""

    kind: Kind
    text: str
    at: int = 0
    """of a thought or text: where it stands in all that the reader got"""


@dataclass(frozen=True, slots=True)
class Call:
    """A call that the model wants."""

    name: str
    arguments: str
    """JSON as the model wrote it; without a grammar it may be broken"""
    cut: bool = False
    """the answer reached its longest before the arguments were whole"""


class Calls:
    """Puts calls together from their pieces."""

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
    """Text in, in any pieces; out comes each part as soon as it is certain. Time is linear in the text.

    A call is read only outside of thoughts, and only of a tool that there is. What looks like one and is none is text.

    :param thoughts: the forms in which the model may think.
    :param begun: the text begins within a thought of the first form.
    :param forms: in which it may call, the likeliest first.
    :param tools: as chat templates take them.
    :param one: only the first call is wanted.
    :param words: False where the answer consists of calls: text can then only be the beginning of one that was cut.
    """

    def __init__(
        self,
        thoughts: Sequence[ThoughtForm] = (),
        begun: bool = False,
        forms: Sequence[CallForm] = (),
        tools: Iterable[Mapping[str, Any]] = (),
        *,
        one: bool = False,
        words: bool = True,
    ) -> None:
        self._schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in tools}
        self._thoughts, self._forms = thoughts, forms if self._schemas else ()
        self._one, self._words = one, words
        self._frames = tuple(mark for form in thoughts if form.opener for mark in (form.end, form.opener))
        self._prefaces = tuple(mark for form in thoughts for mark in form.words)
        leads = (*self._frames, *(form.lead for form in self._forms if not form.anchored))
        self._triggers = tuple(dict.fromkeys(words_of(mark)[0] for mark in leads))
        marks = [*(mark for form in self._forms for mark in form.marks()), *(f.notation.quote for f in self._forms)]
        self._marks = "\0".join([*marks, *(f.begin + f.end for f in thoughts), *self._frames, *self._prefaces])
        self._cursor, self._out = Cursor(), list[Span]()
        self._cut = self._calling = False
        self._called = 0
        self._read = 0
        """all text before it belongs to something"""
        self._named = False
        """the JSON that is being read has named a tool"""
        self._steps = self._answer(begun)

    def wants(self, token: str) -> bool:
        """Whether it has to see the text of a special token that comes next."""
        return self._calling or token in self._marks

    def push(self, text: str) -> list[Span]:
        """What is certain with some more text."""
        self._cursor.text += text
        next(self._steps, None)
        out, self._out = self._out, []
        return out

    def finish(self, cut: bool = False) -> list[Span]:
        """What was held back. ``cut``: the model had more to say."""
        self._cursor.over, self._cut = True, cut
        return self.push("")

    # ---------------------------------------------------------------- thoughts and words

    def _answer(self, begun: bool) -> Waits[None]:
        cursor, fresh = self._cursor, True
        if begun:
            yield from self._thought(self._thoughts[0])
        while (yield from cursor.peek()):
            self._read = cursor.at
            if not (fresh and (yield from cursor.mark(*self._prefaces))):
                if (yield from self._marked(fresh)):
                    fresh = True
                    continue
                # Going on behind what was tried, and not behind its first letter, keeps the time linear.
                cursor.at = max(cursor.at, self._read + 1)
                self._say(Kind.TEXT, cursor.text[self._read : cursor.at])
            yield from cursor.until(self._triggers, partial(self._say, Kind.TEXT))
            fresh = False

    def _say(self, kind: Kind, text: str) -> None:
        """``text``: what the cursor has just passed."""
        if text and (self._words or kind is Kind.THOUGHT):
            at = self._cursor.at - len(text)
            if self._out and (last := self._out[-1]).kind is kind and last.at + len(last.text) == at:
                at, text = last.at, self._out.pop().text + text
            self._out.append(Span(kind, text, at))

    def _marked(self, fresh: bool) -> Waits[bool]:
        """Pass what is not words. False: nothing of the kind is here, and the cursor is behind what seemed to be."""
        cursor = self._cursor
        for thought in self._thoughts if fresh else ():
            if (yield from cursor.mark(thought.begin)):
                yield from cursor.run(LINE_ENDS)
                yield from self._thought(thought)
                return True
        if (yield from cursor.mark(*self._frames)):
            return True
        begin = reached = cursor.at
        for form in self._forms:
            if fresh or not form.anchored:
                cursor.at, cursor.starved, self._named = begin, False, False
                found = yield from self._calls(form)
                if cursor.starved and (found or (self._cut and self._is_meant(form, begin))):
                    cursor.at, found = len(cursor.text), True
                if found:
                    yield from cursor.run(SPACE)
                if found or self._read > begin:
                    return found or not cursor.text[self._read : cursor.at].strip()
                reached = max(reached, cursor.at)
        cursor.at = reached
        return False

    def _is_meant(self, form: CallForm, begin: int) -> bool:
        """Whether text that ends too early is surely the beginning of a call."""
        if form.anchored:  # Where an answer consists of messages, words would have a mark before them.
            return self._named or bool(self._frames)
        return self._cursor.text[begin:].lstrip().startswith(words_of(form.lead)[0])

    def _thought(self, form: ThoughtForm) -> Waits[None]:
        yield from self._cursor.through(form.end, partial(self._say, Kind.THOUGHT))
        yield from self._cursor.run(LINE_ENDS)

    # ---------------------------------------------------------------- calls

    def _calls(self, form: CallForm) -> Waits[bool]:
        """False: what stands between :attr:`_read` and the cursor is no call."""
        cursor = self._cursor
        if not (yield from cursor.mark(form.opening)):
            return False
        if not (yield from self._call(form)):
            return False
        while form.opening and not ((yield from cursor.mark(form.closing)) or cursor.starved):
            if not (yield from cursor.mark(form.between or "")) or not (yield from self._call(form)):
                return False
        return True

    def _call(self, form: CallForm) -> Waits[bool]:
        cursor, name = self._cursor, ""
        for number, element in enumerate(form.call):
            if isinstance(element, Envelope) or element is ARGUMENTS:
                tail = _tail(form.call[number + 1 :])
                reading = self._arguments(form, name, tail) if element is ARGUMENTS else self._envelopes()
                if not (yield from reading):
                    return False
                cursor.starved = False
                for word in words_of(tail):  # Some models leave out the end of their last call.
                    yield from cursor.mark(word)
                self._read = cursor.at
                return True
            if element is NAME:
                if not (name := (yield from self._name())):
                    return False
            elif element is ID:
                yield from cursor.run(NAME_LETTERS)
            elif isinstance(element, str | tuple) and not (yield from cursor.mark(*choices_of(element))):
                return False
        raise AssertionError(f"the form {form.name} has no arguments")

    def _name(self) -> Waits[str]:
        """Of a tool that there is; else empty."""
        yield from self._cursor.run(SPACE)
        letters = yield from self._cursor.run(NAME_LETTERS)
        # A colon may belong to the name, or to the form.
        name = next((name for name in (letters, letters.rpartition(":")[0]) if name in self._schemas), "")
        self._cursor.at -= len(letters) - len(name) if name else 0
        return name

    def _deliver(self, name: str, arguments: Waits[bool]) -> Waits[None]:
        """A call whose ``arguments`` go to :meth:`_argue` while they are read."""
        self._called += 1
        self._tell(Kind.CALL, name)
        self._calling = True
        if not (yield from arguments) and self._cursor.starved:
            self._cursor.at = len(self._cursor.text)
            if self._cut:
                self._tell(Kind.CUT, "")
        self._calling, self._read = False, self._cursor.at

    def _tell(self, kind: Kind, text: str) -> None:
        if not self._one or self._called == 1:
            if kind is Kind.ARGUMENTS and self._out and self._out[-1].kind is kind:
                text = self._out.pop().text + text
            self._out.append(Span(kind, text))

    def _argue(self, text: str) -> None:
        self._tell(Kind.ARGUMENTS, text)

    def _arguments(self, form: CallForm, name: str, tail: str) -> Waits[bool]:
        """A call is delivered from the moment at which its arguments begin."""
        cursor = self._cursor
        if form.pair is None:
            yield from cursor.run(SPACE)
            if (yield from cursor.peek()) != "{":
                return False
            yield from self._deliver(name, copy_value(cursor, self._argue, form.notation))
            return True
        begin = cursor.at
        if not ((yield from cursor.mark(words_of(tail)[0])) or (yield from self._key(form, first=True))):
            return False
        cursor.at = begin
        yield from self._deliver(name, self._pairs(form, name, words_of(tail)[0]))
        return True

    def _key(self, form: CallForm, first: bool) -> Waits[str]:
        """Pass all up to an argument's value. Empty: none is here, and the cursor stays."""
        assert form.pair is not None
        cursor, begin = self._cursor, self._cursor.at
        before, between, _ = form.pair
        if (yield from cursor.mark(before or ("" if first else form.notation.comma))):
            yield from cursor.run(SPACE)
            key = yield from cursor.run(KEY_LETTERS if before else IDENTIFIER)
            if key and (yield from cursor.mark(between)):
                return key
        cursor.at = begin
        return ""

    def _pairs(self, form: CallForm, name: str, last: str) -> Waits[bool]:
        """``last``: the word that follows all arguments."""
        assert form.pair is not None
        cursor, first = self._cursor, True

        def is_last() -> Waits[bool]:
            at, starved, cursor.starved = cursor.at, cursor.starved, False
            found = yield from cursor.mark(last)
            if found and form.between and form.closing:
                found = yield from cursor.mark(form.between, form.closing)
            found = found or (cursor.starved and not self._cut)
            cursor.at, cursor.starved = at, cursor.starved or starved
            return found

        def ends() -> Waits[bool]:
            at = cursor.at
            found = bool((yield from self._key(form, first=False))) or (yield from is_last())
            cursor.at = at
            return found or cursor.starved

        self._argue("{")
        while key := (yield from self._key(form, first)):
            self._argue(f"{'' if first else ', '}{quoted(key)}: ")
            if form.notation.quote:
                value = copy_value(cursor, self._argue, form.notation, ends)
            else:
                value = copy_unquoted(cursor, self._argue, types_of(self._schemas[name], key), form.pair[2], ends)
            if not (yield from value):
                return False
            first = False
        # Arguments that may have lost one of theirs stay without their brace, so that nobody takes them for whole.
        if whole := (yield from is_last()):
            self._argue("}")
        return whole

    # ---------------------------------------------------------------- calls that are JSON

    def _envelopes(self) -> Waits[bool]:
        """One, or several: as a list, or as Llama parts them."""
        cursor = self._cursor
        listed = yield from cursor.mark("[")
        while (yield from self._envelope()):
            self._read = cursor.at
            if not (yield from cursor.mark(", {", "; {")):
                if listed:
                    yield from cursor.mark("]")
                return True
            cursor.at -= 1
        return False

    def _envelope(self) -> Waits[bool]:
        cursor, name, early, called = self._cursor, "", None, False
        more = yield from cursor.mark("{")
        while more and (yield from cursor.mark('"')):
            key, value = (yield from cursor.run(NAME_LETTERS)), list[str]()
            if not (called or key in (*NAME_KEYS, *ARGUMENT_KEYS, *IDLE_KEYS)) or not (yield from cursor.mark('" :')):
                return called
            yield from cursor.run(SPACE)
            if key in NAME_KEYS and not name:
                if not ((yield from cursor.take('"')) and (name := (yield from self._name()))):
                    return False
                self._named = True
                yield from cursor.take('"')
            elif key in ARGUMENT_KEYS and name and not called and (yield from cursor.peek()) == "{":
                yield from self._deliver(name, copy_value(cursor, self._argue))
                called = True
            elif not (yield from copy_value(cursor, value.append)):
                return called
            elif key in ARGUMENT_KEYS:
                early = "".join(value)
            more = yield from cursor.mark(",")
        if (yield from cursor.mark("}")) and name and not called:
            self._called += 1
            self._tell(Kind.CALL, name)
            self._argue(_unwrapped(early or "{}"))
            return True
        return called


def _tail(elements: Sequence[Element]) -> str:
    return "".join(element for element in elements if isinstance(element, str))


def _unwrapped(arguments: str) -> str:
    """Some models write their arguments as OpenAI's API has them: JSON within a string."""
    with suppress(ValueError):
        if arguments.startswith('"'):
            return str(json.loads(arguments))
    return "{}" if arguments == "null" else arguments

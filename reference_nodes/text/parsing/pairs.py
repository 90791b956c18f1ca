"""Parse tool-call arguments that are written as key-value pairs, as in Qwen's XML, into a JSON object.

Unquoted strings have no escapes, so one missing tag could merge two values, or two calls. A lenient cursor recovers
from that where the schema and the following text leave no doubt. Otherwise the object stays unclosed, so that no client
mistakes it for valid.

Methods that return `ParseStep` are generators, which yield until enough streamed text has arrived.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from reference_nodes.text.parsing.cursor import SPACE, Cursor, ParseStep, Sink, split_delimiter
from reference_nodes.text.parsing.formats import NAME, CallFormat
from reference_nodes.text.parsing.values import copy_unquoted, copy_value, property_names, quoted, types_of

KEY_LETTERS, IDENTIFIER = re.compile(r'[^\n<>"]*'), re.compile(r"[\w.$@-]*")


class PairReader:
    """Parses the arguments of one call to the tool ``name``. ``schemas`` has every tool's schema, by name."""

    def __init__(self, cursor: Cursor, form: CallFormat, name: str, schemas: Mapping[str, Any]) -> None:
        assert form.pair is not None
        self._cursor, self._format, self._schemas, self._schema = cursor, form, schemas, schemas.get(name)
        self._open, self._separator, self._close = form.pair
        """The format's delimiters before a key, between key and value, and after a value."""
        self._tail = split_delimiter(form.tail)
        """The delimiter that ends the call, split into its tags."""
        self._declared, self._required = property_names(self._schema)
        self._values: dict[str, list[str]] = {}
        """The JSON of each argument so far, in chunks."""
        self._maybe_swallowed: set[str] = set()
        """Keys whose argument may have been parsed as part of another value."""
        self._ambiguous = False
        """Whether a damaged tag allows more than one reading, so that the object must stay unclosed."""
        self._literal_until = 0
        """Position before which the call's end tags are known to be part of a value."""

    def begins(self) -> ParseStep[bool]:
        """Return whether arguments, or their end, follow. Does not move the cursor."""
        cursor = self._cursor
        return (yield from cursor.ahead(cursor.take_delimiter(self._tail[0]))) or bool(
            (yield from cursor.ahead(self._key()))
        )

    def copy(self, out: Sink) -> ParseStep[bool]:
        """Consume all arguments and write them to ``out``. Return whether the object is complete."""
        out("{")
        while key := (yield from self._key()):
            # A truncated tag runs on into its value, up to the next ">".
            self._ambiguous |= self._cursor.lenient and " " in key and key not in self._declared
            if not (yield from self._copy_argument(key, out)):
                return False
        if self._ambiguous or self._maybe_swallowed - self._values.keys() or not (yield from self._end_of_call()):
            return False
        out("}")
        return True

    def _copy_argument(self, key: str, out: Sink) -> ParseStep[bool]:
        earlier, pieces = self._values.get(key), list[str]()
        # Clients keep the last of two equal keys, which may belong to another call.
        duplicate = earlier is not None and self._cursor.lenient

        def write(text: str) -> None:
            pieces.append(text)
            if not duplicate:
                out(text)

        if not duplicate:
            out(f"{', ' if self._values else ''}{quoted(key)}: ")
        self._values[key] = pieces
        if self._format.notation.quote:
            complete = yield from copy_value(self._cursor, write, self._format.notation, self._value_ends)
        else:
            complete = yield from copy_unquoted(self._cursor, write, types_of(self._schema, key), self._raw_value)
        return complete and (not duplicate or "".join(pieces) == "".join(earlier or ()))

    def _key(self) -> ParseStep[str]:
        """Consume up to an argument's value and return its key. If there is none, return "" without moving."""
        cursor, start = self._cursor, self._cursor.at
        if (yield from cursor.take_delimiter(self._open or (self._format.notation.comma if self._values else ""))):
            yield from cursor.run(SPACE)
            key = yield from cursor.run(KEY_LETTERS if self._open else IDENTIFIER)
            if key and (yield from cursor.take_delimiter(self._separator)):
                if cursor.lenient and self._open:
                    yield from cursor.skip_repeats(self._open + key + self._separator)
                return key
            # GLM has two tags between key and value, and either is enough.
            if (
                cursor.lenient
                and key in self._declared
                and (yield from cursor.take_delimiter(*split_delimiter(self._separator)))
            ):
                yield from cursor.run(SPACE)
                if (yield from cursor.peek()) not in ("<", ""):
                    return key
        cursor.at = start
        return ""

    def _end_of_call(self) -> ParseStep[bool]:
        """Return whether the arguments end here. Consumes only the remains of a truncated end tag."""
        cursor, call_format = self._cursor, self._format
        start, starved, cursor.hit_eof = cursor.at, cursor.hit_eof, False
        found = yield from cursor.take_delimiter(self._tail[0])
        if found and call_format.between and call_format.closing:
            found = yield from cursor.take_delimiter(call_format.between, call_format.closing)
        found = found or (cursor.hit_eof and not cursor.hit_token_limit and self._required <= self._values.keys())
        cursor.at, cursor.hit_eof = start, cursor.hit_eof or starved
        if found or not cursor.lenient or call_format.notation.quote:
            return found
        successors = [
            mark
            for mark in (*self._tail[1:], call_format.closing, call_format.call[0])
            if mark and isinstance(mark, str)
        ]
        yield from cursor.run(SPACE)
        if (yield from cursor.truncated(self._tail[0], lambda: cursor.take_delimiter(*successors))):
            return True
        cursor.at = start
        return False

    def _value_ends(self) -> ParseStep[bool]:
        """Return whether the next text can follow a value. Does not move the cursor."""
        cursor = self._cursor
        if (yield from cursor.ahead(self._key())):
            return True
        return (yield from cursor.ahead(self._end_of_call())) or cursor.hit_eof

    # ---------------------------------------------------------------- the end of an unquoted value

    def _raw_value(self, sink: Sink) -> ParseStep[bool]:
        """Consume an unquoted value and its end tag. Return False if the response ends first."""
        cursor, start = self._cursor, self._cursor.at
        if not cursor.lenient:
            return (yield from cursor.through(self._close, sink, self._value_ends))
        tag, nested, inner_key = self._close.strip(), 0, False
        # `nested` counts the value's own opening tags that are still unclosed. `inner_key` is set once the value
        # contains something that looks like the next argument's key.
        while (yield from cursor.until(("\n<", "<"), sink)):
            at = cursor.at
            if cursor.text[at] == "<" or self._close.startswith("\n"):
                if (yield from cursor.take_delimiter(self._close)) and (yield from self._value_ends()):
                    # This tag may close an undeclared argument, after a value that lacks its own end tag.
                    self._ambiguous |= inner_key and nested > 0
                    return True
                cursor.at, passed = at, cursor.at
                if cursor.text.startswith(self._close, at, passed) and (nested := nested - 1) < 0:
                    # An end tag that closes nothing in the value: the next key's tag may be damaged.
                    self._ambiguous = True
                if passed > at:
                    cursor.skip(len(cursor.text[at:passed].rstrip()), sink)
                    continue
                yield from cursor.take("\n")
                if (yield from cursor.truncated(tag, lambda: self._next_part(start), minimum=1)):
                    return True
                cursor.at = at
            if (yield from cursor.ahead(self._next_part(start))):
                # A blank line may be the end of the value, or the place of the tag.
                self._ambiguous |= self._close.startswith("\n") and cursor.text.endswith("\n", start, at)
                return True
            if key := (yield from cursor.ahead(self._key())):
                self._maybe_swallowed |= self._declared & {key}
                own_line = at == start or cursor.text[at] == "\n" or "\n" not in self._close
                self._ambiguous |= own_line and key in self._values
                inner_key |= own_line
            nested += yield from cursor.ahead(cursor.take(tag.replace("/", "").removesuffix(">")))
            cursor.skip(1, sink)
        return False

    def _next_part(self, value_start: int) -> ParseStep[bool]:
        """Return whether a new argument or the end of the call follows, although no end tag closed the value."""
        cursor = self._cursor
        own_line = cursor.at == value_start or "\n" not in self._close or (yield from cursor.peek()) == "\n"
        if key := (yield from self._key()):
            return own_line and key not in self._values and (key in self._declared or not self._declared)
        if cursor.at < self._literal_until or not (yield from cursor.take_delimiter(*self._tail)):
            return False
        # The tag is text if the value is closed later, before another call begins.
        head = [mark for mark, slot in zip(self._format.call, self._format.call[1:]) if slot is NAME][-1]
        calls = (str(head).rpartition("\n")[2] + name for name in self._schemas)
        starved, tag = cursor.hit_eof, self._close.strip()
        found = yield from cursor.until((tag, *calls), lambda text: None)
        cursor.hit_eof = starved
        if cursor.text.startswith(tag, cursor.at) or (cursor.hit_token_limit and not found):
            self._literal_until = cursor.at
            return False
        return True

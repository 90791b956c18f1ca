"""Tell markup in the text of a response from text that only mentions the same tags."""

from __future__ import annotations

from collections import Counter

from reference_nodes.text.parsing.cursor import NEWLINES, SPACE, Cursor, ParseStep
from reference_nodes.text.parsing.formats import ReasoningFormat


class AnswerMarkup:
    """Skips the tags around one answer, and the end tag of reasoning that was already closed for the model.

    :param tags: the opening and closing tag around the text that follows reasoning.
    :param expected: whether they also count without reasoning before them. Otherwise a user may have asked for them.
    :param interrupted: the reasoning format, if its block may have been closed for the model.
    :param constrained: a grammar defines the text, so only the opening tag can be markup.
    """

    def __init__(
        self,
        tags: tuple[str, str] | None = None,
        expected: bool = False,
        interrupted: ReasoningFormat | None = None,
        constrained: bool = False,
    ) -> None:
        self.expected = expected
        self._opening, self._closing = tags or ("", "")
        self._pairs = [tags] if tags and not constrained else []
        if interrupted and not interrupted.opener and not constrained:
            self._pairs.append((interrupted.begin.strip(), interrupted.end.strip()))
        # The token limit may cut the closing tag anywhere.
        self.triggers = tuple(tag[0] if tag == self._closing else tag for pair in self._pairs for tag in pair)
        """The tags before which to call :meth:`skip`."""
        self._opened = False
        self.in_code = False
        """Whether the text so far ends inside Markdown code."""
        self._mentions = Counter[str]()
        """Opening tags in the text that are not closed yet."""

    def start_reasoning(self) -> None:
        self.expected = True
        self._mentions.clear()  # Its opening tag was no mention.

    def add_text(self, text: str) -> None:
        self.in_code ^= text.count("`") % 2 == 1

    def skip(self, cursor: Cursor, fresh: bool) -> ParseStep[bool]:
        """Consume a tag if it is next and is markup. ``fresh``: no text has followed the last markup."""
        start = cursor.at
        if fresh and self.expected and self._opening and not self._opened:
            yield from cursor.run(SPACE)
            if (yield from _take(cursor, self._opening)):
                self._opened = True
                yield from cursor.run(NEWLINES)
                return True
            cursor.at = start
        for opening, closing in self._pairs:
            if closing == self._closing and not self.expected:
                continue
            if (yield from cursor.take(opening)):
                self._mentions[opening] += 1
            elif (yield from _take(cursor, closing) if self._opened else cursor.take(closing)):
                is_last = yield from cursor.ahead(_at_end(cursor))
                ends_answer = is_last and self._opened and closing == self._closing
                if ends_answer or not (self._mentions[opening] or self.in_code):
                    self._opened = False
                    if is_last or fresh:
                        yield from cursor.run(SPACE)
                    return True
                self._mentions -= Counter([opening])
            cursor.at = start
        return False


def _take(cursor: Cursor, tag: str) -> ParseStep[bool]:
    """Consume a tag, or as much of it as the token limit left."""
    if (yield from cursor.take(tag)):
        return True
    rest = cursor.text[cursor.at : cursor.at + len(tag)]
    if not (cursor.hit_token_limit and rest and tag.startswith(rest)):
        return False
    cursor.at += len(rest)
    return True


def _at_end(cursor: Cursor) -> ParseStep[bool]:
    yield from cursor.run(SPACE)
    return cursor.at == len(cursor.text)

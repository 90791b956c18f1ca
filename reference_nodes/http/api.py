"""What an API is to the endpoint that serves it: how its clients ask, are answered, and hear of faults."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

from reference_nodes.http.exchange import EVENTS, Sender
from reference_nodes.http.forms import event
from reference_nodes.http.refusals import ApiError
from reference_nodes.http.tools import Call
from reference_nodes.http.translation import Translation
from reference_nodes.text.answer import Answer
from reference_nodes.text.request import Request

Write = Callable[[Answer, Request, Sender], Awaitable[None]]


class Api(ABC):
    """One exchange in the words of its client. There is a new one for each request."""

    several = False
    """a response may have several answers"""

    @abstractmethod
    def read(self, document: object) -> Request:
        """What is asked for. Raises :class:`ApiError`, whose fields are named as the client wrote them."""

    @abstractmethod
    async def write(self, answer: Answer, request: Request, sender: Sender) -> None:
        """Send the answer."""

    def named(self, error: ApiError) -> ApiError:
        """An error that came up after :meth:`read`, with the fields' names of this API."""
        return error

    def refusal(self, error: ApiError) -> dict[str, Any]:
        """The JSON of a response that is an error."""
        return error.document

    def in_stream(self, error: ApiError) -> bool:
        """Whether an error is told in a stream although none has begun."""
        return False

    def broken_off(self, error: ApiError) -> bytes:
        """How a stream ends that an error breaks off."""
        return event(self.refusal(error))


class Plain(Api):
    """OpenAI's older endpoints, and the page: one function reads, another one writes."""

    def __init__(self, read: Callable[[object], Request], write: Write, several: bool = False) -> None:
        self._read, self._write, self.several = read, write, several

    def read(self, document: object) -> Request:
        return self._read(document)

    async def write(self, answer: Answer, request: Request, sender: Sender) -> None:
        await self._write(answer, request, sender)


class Translated(Api):
    """An API whose bodies become chat completions."""

    def __init__(self) -> None:
        self._body: Translation | None = None

    @abstractmethod
    def translate(self, body: Translation) -> None:
        """Fill in the chat. Raises :class:`ApiError`."""

    def read(self, document: object) -> Request:
        self._body = Translation(document)
        self.translate(self._body)
        return self._body.request()

    def named(self, error: ApiError) -> ApiError:
        return error if self._body is None else self._body.named(error)


class Writer(ABC):
    """One answer's bytes, in the form of an API. In a stream, text may follow a call."""

    kind: bytes = EVENTS
    """content type of a stream"""
    thinks = False
    """the API has a place for thoughts; else they are text"""

    @abstractmethod
    def whole(self, text: str, calls: Sequence[Call], thought: str) -> dict[str, Any]:
        """The answer in one piece."""

    @abstractmethod
    def begin(self) -> Iterable[bytes]:
        """What comes before the first text of a stream."""

    def think(self, text: str) -> Iterable[bytes]:
        """One piece of a thought, never empty."""
        return self.more(text)

    @abstractmethod
    def more(self, text: str) -> Iterable[bytes]:
        """One piece of text, never empty."""

    def call(self, name: str) -> Iterable[bytes]:
        """A call begins. A writer that says nothing here tells the calls at the :meth:`end`."""
        return ()

    def arguments(self, text: str) -> Iterable[bytes]:
        """More JSON of the latest call, never empty."""
        return ()

    @abstractmethod
    def waiting(self) -> bytes:
        """Shows that the answer is still worked on."""

    @abstractmethod
    def end(self, calls: Sequence[Call]) -> Iterable[bytes]:
        """What comes last. ``calls``: all of them, also those that were told."""

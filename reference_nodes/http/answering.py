"""The endpoints that generate text: an answer goes out while it comes in, and ends when its reader hangs up."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import groupby, islice
from typing import Any
from urllib.parse import quote

import trio
from starlette.requests import Request as Http
from starlette.types import Receive, Scope, Send

from dsdproto.registry import ErrorCode
from reference_nodes.http.api import Api, Writer
from reference_nodes.http.exchange import ClientGone, Sender, answer_to, read_body, while_connected
from reference_nodes.http.fields import read_json
from reference_nodes.http.forms import DONE, WAITING, Form, event
from reference_nodes.http.logprobs import of_chat, of_completion
from reference_nodes.http.refusals import ApiError, invalid, not_asked, refused
from reference_nodes.http.service import Service
from reference_nodes.http.several import answer_several
from reference_nodes.http.tools import Call
from reference_nodes.sessions import NoLeader, SessionFailed
from reference_nodes.text._lanes import in_lane, lane_for
from reference_nodes.text.answer import Answer, Item, Said, open_answer
from reference_nodes.text.calls import Wanted
from reference_nodes.text.catalogue import Target
from reference_nodes.text.errors import RequestError
from reference_nodes.text.parsing import THINK, Kind
from reference_nodes.text.pieces import Part
from reference_nodes.text.reading import Judged
from reference_nodes.text.request import Request
from reference_nodes.text.vocabulary import Vocabulary

Likely = Callable[[Sequence[Judged], Vocabulary], dict[str, Any]]
SHORT_BYTES = 1 << 15
HUGE_BYTES, HUGE_OBJECTS, HUGE_AT_ONCE = 1 << 20, 1 << 14, 2
"""Bodies beyond either size take tens of megabytes once they are read, so an address serves only so many at once."""
IGNORED = b"dsdp-ignored"
"""Header of an answer with the names of fields that were left out."""
MOST_NAMED = 1000
"""Characters of it: proxies have little room for headers."""
TRUNCATED = b"dsdp-truncated"
"""Header of an answer with the number of old messages that made room in the context."""
QUIET_SECONDS = 15.0
"""After which a stream without news says that it is alive."""


class Answering:
    """An ASGI endpoint that generates text.

    :param api: makes what speaks to one client, a new one for each request.
    """

    def __init__(self, service: Service, api: Callable[[], Api]) -> None:
        self._service, self._api = service, api
        self._huge = trio.Semaphore(HUGE_AT_ONCE)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        api, sender = self._api(), Sender(send)

        async def refuse(error: ApiError) -> None:
            self._service.metrics.refused(error.code)
            if not sender.begun and api.in_stream(error):
                await sender.begin_events()
            if sender.begun:
                await sender.end(api.broken_off(error))
            else:
                await answer_to(error, api.refusal(error))(scope, receive, sender)

        try:
            self._service.access.check(Http(scope).headers)
            body = await read_body(Http(scope, receive))
        except ClientGone:
            return
        except ApiError as error:
            await refuse(error)
            return

        async def answer_or_say_why() -> None:
            huge = len(body) > HUGE_BYTES or body.count(b"{") > HUGE_OBJECTS
            error = await fault_of(partial(self._load, body)) if huge and self._service.node.upkeep else None
            async with self._huge if huge else nullcontext():
                if error := error or await fault_of(partial(self._serve, api, body, sender)):
                    await refuse(error)

        await while_connected(receive, answer_or_say_why)

    async def _load(self, body: bytes) -> None:
        """Wait for the model of a huge body, which may take minutes, without its place and without what was read."""
        async with self._huge:
            name = (await _read(self._api(), body)).model
        await self.find(self._api(), name)

    async def find(self, api: Api, name: str | None) -> Target:
        """The target that a request names, once it is loaded. Raises :class:`RequestError`."""
        return await self._service.catalogue.find(name)

    async def _serve(self, api: Api, body: bytes, sender: Sender) -> None:
        await self._respond(api, await _read(api, body), sender)

    async def _respond(self, api: Api, request: Request, sender: Sender) -> None:
        target = await self.find(api, request.model)
        if request.tools and not (target.vocabulary.takes_tools or request.calls.demanded):
            # Some programs bring tools to every chat. The model may answer without, and cannot otherwise.
            request = replace(request, tools=(), calls=Wanted(), ignored=(*request.ignored, "tools"))
        if request.tools and not request.calls.demanded and target.vocabulary.dialect.strange:
            request = replace(request, ignored=(*request.ignored, "tool_calls"))  # They may come as text.
        self._report_ignored(request, sender)
        if error := await fault_of(partial(self.answer, api, request, target, sender)):
            raise api.named(error)

    @staticmethod
    def _report_ignored(request: Request, sender: Sender) -> None:
        if request.ignored:
            sender.headers.append((IGNORED, _listed(request.ignored)))

    async def answer(self, api: Api, request: Request, target: Target, sender: Sender) -> None:
        """Have the cluster say something."""
        if request.count > 1:
            if not api.several:
                raise invalid("n", "can only be 1 here.", "unsupported_value")
            await answer_several(lambda one, strand: self.answer(api, one, target, strand), request, sender)
            return
        async with open_answer(self._service.node, target, request) as answer:
            header = (TRUNCATED, b"%d" % answer.left_out)
            if answer.left_out and header not in sender.headers:  # several answers share one response
                sender.headers.append(header)
            try:
                await api.write(answer, request, sender)
            except SessionFailed as error:
                if error.failure.code != ErrorCode.GRAMMAR_INVALID:
                    raise
                field = "tools" if request.shape is None else request.shape.param
                raise invalid(field, f"cannot be followed: {error.failure.text}.") from error
            finally:
                self._service.metrics.ended(answer)


async def _read(api: Api, body: bytes) -> Request:
    def read() -> Request:
        return api.read(read_json(body))

    # Reading much would keep the node from its other work, and so would telling schemas apart.
    schemas = b'"oneOf"' in body or b'"$ref"' in body
    return await in_lane(lane_for(len(body), schemas), read) if schemas or len(body) > SHORT_BYTES else read()


def _listed(names: Iterable[str]) -> bytes:
    """The value of :data:`IGNORED`, cut between two names."""
    text = ", ".join(quote(name[:64], safe="", errors="replace") or '""' for name in islice(names, MOST_NAMED))
    return (text if len(text) <= MOST_NAMED else f"{text[: MOST_NAMED - 3].rpartition(', ')[0]}, ...").encode()


async def write_chat(answer: Answer, request: Request, sender: Sender) -> None:
    """As ``/v1/chat/completions`` has it."""
    await _tell_openai(answer, request, sender, of_chat, chat=True)


async def write_completion(answer: Answer, request: Request, sender: Sender) -> None:
    """As ``/v1/completions`` has it."""
    await _tell_openai(answer, request, sender, of_completion, chat=False)


async def _tell_openai(answer: Answer, request: Request, sender: Sender, likely: Likely, *, chat: bool) -> None:
    form = Form(answer.target.name, chat, request.include_usage)
    writer = Chunks(answer, form, None if request.logprobs is None else likely)
    writer.thinks = chat and request.thoughts != "inline"
    await tell(answer, request, sender, writer)


class Chunks(Writer):
    """What :class:`Form` makes, on its way to the client.

    :param likely: says how likely tokens were; None: nobody asks.
    """

    def __init__(self, answer: Answer, form: Form, likely: Likely | None = None) -> None:
        self._answer, self._form, self._likely = answer, form, likely
        self._judged = 0
        """tokens of which that was said"""

    def _logprobs(self) -> dict[str, Any] | None:
        """Of the tokens whose text has come since the last call."""
        if self._likely is None:
            return None
        found = self._answer.judged(self._judged)
        self._judged += len(found)
        return self._likely(found, self._answer.target.vocabulary)

    def whole(self, text: str, calls: Sequence[Call], thought: str) -> dict[str, Any]:
        return self._form.whole(text, self._answer, calls, self._logprobs(), thought)

    def begin(self) -> Iterable[bytes]:
        return map(event, self._form.begin())

    def more(self, text: str) -> Iterable[bytes]:
        return [event(self._form.more(text, self._logprobs()))]

    def think(self, text: str) -> Iterable[bytes]:
        return [event(self._form.think(text))]

    def call(self, name: str) -> Iterable[bytes]:
        return [event(self._form.call(Call(name, "")))]

    def arguments(self, text: str) -> Iterable[bytes]:
        return [event(self._form.arguments(text))]

    def waiting(self) -> bytes:
        return WAITING

    def end(self, calls: Sequence[Call]) -> Iterable[bytes]:
        return [*map(event, self._form.end(self._answer, calls, self._logprobs())), DONE]


async def tell(answer: Answer, request: Request, sender: Sender, writer: Writer) -> None:
    """Send thoughts, text and calls, whole or while they come in."""
    await answer.begun()
    # Where thoughts have no place of their own they stand in the text, unless that has to look like something.
    placed = _Placed(apart=writer.thinks, shown=request.shape is None and not request.calls.binds)
    if not request.stream:
        parts = placed([part async for item in answer if isinstance(item, Said) for part in item.parts])
        thought, text = ("".join(text for its, text in parts if its is kind) for kind in (Kind.THOUGHT, Kind.TEXT))
        await sender.whole(writer.whole(text, answer.calls, thought))
        return
    ways = {
        Kind.THOUGHT: writer.think,
        Kind.TEXT: writer.more,
        Kind.CALL: writer.call,
        Kind.ARGUMENTS: writer.arguments,
    }
    await sender.begin_events(*writer.begin(), kind=writer.kind)
    while answer.finish is None:
        out: list[bytes] = []
        # The sign of life goes by what is sent: some APIs have nothing to send while a call is written.
        with trio.move_on_after(QUIET_SECONDS) as quiet:
            async for item in answer:
                parts = placed(item.parts) if isinstance(item, Said) else []
                if out := [data for kind, text in parts if kind in ways for data in ways[kind](text)]:
                    break
        if out or quiet.cancelled_caught:
            await sender.more(*(out or [writer.waiting()]))
    await sender.end(*writer.end(answer.calls))


class _Placed:
    """Parts as a writer takes them. ``apart``: it has a place for thoughts; else ``shown``: they become text."""

    def __init__(self, apart: bool, shown: bool) -> None:
        self._apart, self._shown, self._thinking = apart, shown, False

    def __call__(self, parts: Iterable[Part]) -> list[tuple[Kind, str]]:
        found = []
        for kind, run in groupby(parts, lambda part: part.kind):
            texts, thinks = [part.text for part in run], kind is Kind.THOUGHT and not self._apart
            if self._shown and thinks != self._thinking:
                self._thinking = thinks
                found.append((Kind.TEXT, f"{THINK.begin}\n" if thinks else f"{THINK.end}\n\n"))
            if self._shown or not thinks:
                found += [
                    (Kind.TEXT if thinks else kind, text) for text in (texts if kind is Kind.CALL else ["".join(texts)])
                ]
        return found


async def unhurried(answer: Answer, seconds: float = QUIET_SECONDS) -> AsyncIterator[Item | None]:
    """What happens to an answer, and None whenever nothing has for ``seconds``."""
    while True:
        with trio.move_on_after(seconds) as quiet:
            try:
                item = await anext(answer)
            except StopAsyncIteration:
                return
        yield None if quiet.cancelled_caught else item


async def fault_of(work: Callable[[], Awaitable[None]]) -> ApiError | None:
    """Run ``work``; why the cluster did not do it, or None."""
    try:
        await work()
    except ApiError as error:
        return error
    except RequestError as error:
        return not_asked(error)
    except SessionFailed as error:
        return refused(error.failure)
    except NoLeader as error:
        return ApiError(503, str(error), code="no_leader")
    except trio.BrokenResourceError:
        return ApiError(503, "This node is shutting down.", code="shutting_down")
    return None

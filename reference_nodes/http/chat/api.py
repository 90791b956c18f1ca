"""The endpoints of the page's chat: streams of server-sent events, one JSON object each.

An answer's events: ``answer``, by which it can be read again; ``context``, with its ``size``, the tokens ``used`` by
the prompt and the number of messages ``left_out``; more of its ``thought``, or ``pieces`` of text, each with the short
id of who proposed it (null: the target); with both ``tokens`` and ``accepted`` so far, and with pieces, from a number
on, the ``units`` that have changed (see :mod:`~reference_nodes.http.chat.growing`); ``waiting``, ``interrupted``,
``resumed``; ``done``, or ``error``.
"""

from __future__ import annotations

from functools import partial

import trio
from starlette.requests import Request as Http
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from reference_nodes.http.answering import QUIET_SECONDS, Answering
from reference_nodes.http.api import Api
from reference_nodes.http.chat._apart import STORED, STORED_BY_GUESTS
from reference_nodes.http.chat._attached import read_file
from reference_nodes.http.chat._fitting import fit
from reference_nodes.http.chat.answers import Answers
from reference_nodes.http.chat.growing import as_json
from reference_nodes.http.chat.heard import Heard
from reference_nodes.http.exchange import ClientGone, Sender, read_body, while_connected
from reference_nodes.http.fields import Fields, checked, read_json
from reference_nodes.http.forms import WAITING, event
from reference_nodes.http.refusals import ApiError, invalid
from reference_nodes.http.requests import read_chat
from reference_nodes.http.service import Service
from reference_nodes.text._callers import OWNER, current_caller
from reference_nodes.text.answer import Answer
from reference_nodes.text.catalogue import Target
from reference_nodes.text.request import Request

MOST_TEXTS = 256
"""Of one request for Markdown."""
MOST_CHARACTERS, MOST_BYTES = 1 << 20, 8 << 20
"""That are read for one request, and that come of it; the texts behind that are plain."""
AT_ONCE = 12
"""Requests for Markdown that are under way."""


class PageApi(Api):
    """One question of the page."""

    def __init__(self) -> None:
        self.heard = Heard()
        self.begun = self.thought = ""
        """how the answer begins, and what was thought before: the rest of it is wanted"""

    def read(self, document: object) -> Request:
        if isinstance(document, dict) and "begun" in document:
            self.begun = checked(document["begun"], str, "begun")
            self.thought = checked(document.get("thought", ""), str, "thought")
            document = {name: value for name, value in document.items() if name not in ("begun", "thought")}
            if (self.begun or self.thought) and document.get("json_schema"):
                raise invalid("json_schema", "cannot hold for the rest of an answer: ask for all of it again.")
        return read_chat(document)

    async def write(self, answer: Answer, request: Request, sender: Sender) -> None:
        await self.heard.follow(answer)


class Chatting(Answering):
    """Begins an answer, and reads it to the client. The answer goes on when the client hangs up."""

    def __init__(self, service: Service, answers: Answers) -> None:
        super().__init__(service, PageApi)
        self._answers = answers

    async def answer(self, api: Api, request: Request, target: Target, sender: Sender) -> None:
        assert isinstance(api, PageApi)
        request, context = await fit(target, request, api.begun, api.thought)
        api.heard.note({"context": context})
        await api.heard.go_on(api.begun)
        with api.heard.seat():  # else the next question could take its place before its first event is out
            self._answers.begin(api.heard, partial(super().answer, api, request, target, sender))
            await tell(api.heard, sender)


async def tell(heard: Heard, sender: Sender) -> None:
    """All that comes of an answer. Raises :class:`ApiError` where it breaks off."""
    await sender.begin_events(event({"answer": heard.name}))
    async for item in heard.events(QUIET_SECONDS):
        await sender.more(WAITING if item is None else event(item))
    await sender.end()


class Reading:
    """Reads an answer on from its beginning, or stops it."""

    def __init__(self, service: Service, answers: Answers) -> None:
        self._service, self._answers = service, answers

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        http, sender, name = Http(scope, receive), Sender(send), scope["path_params"]["name"]
        self._service.access.check(http.headers)
        if http.method == "DELETE":
            self._answers.stop(name)
            await Response(status_code=204)(scope, receive, send)
            return
        heard = self._answers.find(name)

        async def read() -> None:
            try:
                await tell(heard, sender)
            except ApiError as error:
                await sender.end(event(error.document))

        await while_connected(receive, read)


async def markdown(http: Http) -> Response:
    """``{"texts": [...]}``, each as the units of an answer. Raises :class:`ApiError`."""
    try:
        texts = _texts(await read_body(http))
    except ClientGone:
        return Response()
    found: list[bytes] = []
    worker = STORED_BY_GUESTS if current_caller.get().kind == "guest" else STORED

    async def read() -> None:
        characters, size, given_up = 0, 0, False
        for text in texts:
            characters += len(text)
            given_up = given_up or characters > MOST_CHARACTERS or size > MOST_BYTES
            units = None if given_up else await worker.in_turn(worker.call, len(text), as_json, text)
            given_up = units is None
            found.append(units or as_json(text, plain=True))
            size += len(found[-1])

    await while_connected(http.receive, read)
    return Response(b'{"texts":[%b]}' % b",".join(found), media_type="application/json")


def _texts(body: bytes) -> list[str]:
    fields = Fields(read_json(body))
    texts = fields.need("texts", list)
    fields.end()
    if len(texts) > MOST_TEXTS:
        raise invalid("texts", f"has {len(texts)} entries; ask for at most {MOST_TEXTS} at a time.")
    return [checked(text, str, f"texts[{number}]") for number, text in enumerate(texts)]


class _Typesetting:
    """Answers few requests for Markdown at a time: each holds its texts and their trees until these are sent."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._of_owner, self._of_others = trio.CapacityLimiter(AT_ONCE), trio.CapacityLimiter(AT_ONCE)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        http = Http(scope, receive)
        self._service.access.check(http.headers)
        in_progress = self._of_owner if current_caller.get() == OWNER else self._of_others
        if not in_progress.available_tokens:
            raise ApiError(503, f"{AT_ONCE} requests for Markdown are under way: ask again.", code="overloaded")
        async with in_progress:
            response = await markdown(http)
            await response(scope, receive, send)


def chat_routes(service: Service) -> list[Route]:
    """What the page's chat asks for."""
    answers = Answers(service.node)
    return routes_of(service, answers, Chatting(service, answers))


def routes_of(service: Service, answers: Answers, chatting: Chatting) -> list[Route]:
    """The same for somebody who has answers of his own."""
    return [
        Route("/dsdp/chat", chatting, methods=["POST"]),
        Route("/dsdp/chat/{name}", Reading(service, answers), methods=["GET", "DELETE"]),
        Route("/dsdp/markdown", _Typesetting(service), methods=["POST"]),
        Route("/dsdp/text", read_file, methods=["POST"]),
    ]

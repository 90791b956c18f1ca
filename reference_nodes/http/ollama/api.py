"""Adapters for Ollama's ``/api/chat`` and ``/api/generate`` endpoints, and Ollama's error format."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from reference_nodes.http._listing import describe_model
from reference_nodes.http.answering import Answering, tell
from reference_nodes.http.api import Api, Translated
from reference_nodes.http.exchange import Sender
from reference_nodes.http.ollama.models import listed_name
from reference_nodes.http.ollama.reading import translate_chat, translate_prompt
from reference_nodes.http.ollama.writing import LineWriter, line, piece
from reference_nodes.http.refusals import ApiError
from reference_nodes.http.translation import Translation
from reference_nodes.text.answer import Answer
from reference_nodes.text.catalogue import Target
from reference_nodes.text.request import Request


class Ollama(Translated):
    """Adapter for one ``/api/chat`` request."""

    chat = True
    asks = True
    """False if the request has no prompt and only loads the model, as some clients do in advance."""
    unloads = False
    """Whether the request only asks to unload the model."""

    def translate(self, body: Translation) -> None:
        at_once = body.fields.left.get("keep_alive") in (0, "0", "0s", "0m")
        self.asks = (translate_chat if self.chat else translate_prompt)(body)
        self.unloads = at_once and not self.asks
        if self.unloads:
            body.ignored.append("keep_alive")  # No request unloads a target.

    def read(self, document: object) -> Request:
        request = super().read(document)
        return request if request.infill else replace(request, thoughts="apart", whole_calls=True)

    async def write(self, answer: Answer, request: Request, sender: Sender) -> None:
        await tell(answer, request, sender, LineWriter(answer, self.chat))

    def refusal(self, error: ApiError) -> dict[str, Any]:
        return {"error": error.text}

    def broken_off(self, error: ApiError) -> bytes:
        return line(self.refusal(error))


class OllamaPrompt(Ollama):
    """Adapter for one ``/api/generate`` request."""

    chat = False


class OllamaAnswering(Answering):
    """Generation endpoint that also handles Ollama's empty load and unload requests."""

    async def find(self, api: Api, name: str | None) -> Target:
        return await super().find(api, await listed_name(self._service, name))

    async def _respond(self, api: Api, request: Request, sender: Sender) -> None:
        if not isinstance(api, Ollama) or not api.unloads:
            await super()._respond(api, request, sender)
            return
        model = await describe_model(self._service, await listed_name(self._service, request.model))
        self._report_ignored(request, sender)
        await sender.whole({**piece(model.name, "", api.chat), "done": True, "done_reason": "unload"})

    async def answer(self, api: Api, request: Request, target: Target, sender: Sender) -> None:
        if isinstance(api, Ollama) and not api.asks:
            await sender.whole({**piece(target.name, "", api.chat), "done": True, "done_reason": "load"})
        else:
            await super().answer(api, request, target, sender)

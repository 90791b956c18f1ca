"""The ``/v1/responses`` endpoint, which stores responses and resolves references to them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from hashlib import sha256
from typing import Any

from starlette.datastructures import Headers
from starlette.types import Receive, Scope, Send

from reference_nodes.callers.caller import current_caller
from reference_nodes.http.apis.openai_responses.api import Responses
from reference_nodes.http.apis.openai_responses.references import PREVIOUS, find_references, not_stored, resolve
from reference_nodes.http.apis.openai_responses.store import Entry, ItemStore, Key
from reference_nodes.http.base.access import key_of
from reference_nodes.http.base.asgi import MAX_BODY_IN_MEMORY, Sender, compact
from reference_nodes.http.base.body_budget import SMALL_BODY, Reservation
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.base.service import Service
from reference_nodes.http.base.spooled_body import SpooledBody
from reference_nodes.http.completion.adapter import Api
from reference_nodes.http.completion.endpoint import SHORT_BYTES, GenerationEndpoint
from reference_nodes.text.prompt.domains import retention_of
from reference_nodes.text.request import Request
from reference_nodes.text.thread_pools import pool_for, run_in_pool

MAX_STORED_BODY = 16 << 20
"""Maximum request size in bytes for storing its input. For larger requests, only the output items are stored."""


class ResponsesEndpoint(GenerationEndpoint):
    """Generation endpoint with an :class:`ItemStore`."""

    def __init__(self, service: Service) -> None:
        super().__init__(service, Responses)
        self._store = ItemStore(service.node.nursery)
        service.node.caller_stores.add(self._store)

    async def _handle(self, api: Api, body: SpooledBody, scope: Scope, receive: Receive, send: Send) -> None:
        assert isinstance(api, Responses)
        api.api_key = key_of(Headers(scope=scope))
        await super()._handle(api, body, scope, receive, send)

    async def _serve(self, api: Api, body: SpooledBody, sender: Sender) -> None:
        assert isinstance(api, Responses)
        with ExitStack() as stack:
            if body.size <= MAX_BODY_IN_MEMORY:
                body = await self._resolve(api, body, stack)
            if self._service.node.config.max_retention_s:
                api.save = partial(self._save, api.api_key, body)
            await super()._serve(api, body, sender)

    async def _resolve(self, api: Responses, body: SpooledBody, stack: ExitStack) -> SpooledBody:
        """Return a body without references, which lives as long as ``stack``. Raises :class:`ApiError`."""
        ids, salt = await _compute(body.size, lambda: find_references(body.read(0, body.size)))
        if not ids:
            return body
        key = _keys_for(api.api_key, salt)
        entries = {}
        for path, name in ids.items():
            entry = self._store.get(key(name))
            if entry is None or bool(entry.request) != (path == PREVIOUS):
                raise not_stored(path)
            entries[path] = entry
        api.previous_id = ids.get(PREVIOUS)
        added = sum(entry.size for entry in entries.values())
        if body.size + added > MAX_BODY_IN_MEMORY:
            text = f"With what it refers to, the body has over {MAX_BODY_IN_MEMORY} bytes. Shorten the conversation."
            raise ApiError(413, text, code="too_large")
        if added > SMALL_BODY:
            reservation = Reservation(current_caller.get())
            stack.callback(reservation.release)
            await reservation.acquire(added)
        resolved = stack.enter_context(closing(SpooledBody()))
        await resolved.write(await _compute(body.size + added, lambda: resolve(body.read(0, body.size), entries)))
        body.close()
        return resolved

    def _save(
        self, api_key: str, body: SpooledBody, request: Request, response_id: str, items: Sequence[dict[str, Any]]
    ) -> None:
        key = _keys_for(api_key, request.cache_salt)
        retention_s = retention_of(self._service.node, request)
        encoded = {item["id"]: compact(item) for item in items}
        if body.size <= MAX_STORED_BODY:
            output = b"[%b]" % b",".join(encoded.values())
            self._store.put(key(response_id), Entry(output, body.read(0, body.size), retention_s))
        for item_id, data in encoded.items():
            self._store.put(key(item_id), Entry(b"[%b]" % data, b"", retention_s))


def _keys_for(api_key: str, cache_salt: str | None) -> Callable[[str], Key]:
    return partial(Key, current_caller.get(), sha256(compact({api_key: cache_salt})).digest())


async def _compute[Result](size: int, work: Callable[[], Result]) -> Result:
    return work() if size <= SHORT_BYTES else await run_in_pool(pool_for(size), work)

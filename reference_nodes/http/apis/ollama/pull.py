"""Ollama's ``/api/pull``, which many clients call at startup for the model that they are about to use."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from starlette.requests import Request as Http
from starlette.types import Receive, Scope, Send

from dsdpmodels.files._model_name import ModelName
from reference_nodes.callers.caller import Permission, current_caller
from reference_nodes.http.apis.model_download import DownloadEndpoint, Fetch
from reference_nodes.http.apis.ollama.response import LineWriter, line
from reference_nodes.http.base.access import require
from reference_nodes.http.base.asgi import ClientGone, Sender, error_response, read_body, while_connected
from reference_nodes.http.base.errors import ApiError, invalid
from reference_nodes.http.base.listing import describe_model
from reference_nodes.http.base.service import Service
from reference_nodes.http.parsers.fields import Fields, read_json
from reference_nodes.request_error import RequestError

SUCCESS = {"status": "success"}


class PullEndpoint:
    """Confirms a model that requests can already use. Downloading any other needs the admin key."""

    def __init__(self, service: Service, downloads: DownloadEndpoint) -> None:
        self._service = service
        self._downloads = downloads

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        http = Http(scope, receive)
        try:
            fields = Fields(read_json(await read_body(http)))
        except ClientGone:
            return
        name = fields.take("model", str) or fields.take("name", str)
        if not name:
            raise invalid("model", "is missing.", "missing_required_parameter")
        stream = fields.take("stream", bool) is not False
        fields.accept("insecure", False)
        fetch = await self._download_if_missing(name)
        await while_connected(receive, partial(_respond, fetch, stream, http, Sender(send)))

    async def _download_if_missing(self, name: str) -> Fetch | None:
        try:
            await describe_model(self._service, name)
        except RequestError as missing:
            try:
                require(current_caller.get(), Permission.ADMIN)
            except ApiError as denied:
                if missing.code != "model_not_found":  # The cluster may have it, and the client should retry.
                    raise missing from None
                text = f"Downloading a model needs the admin key, or `dsdp pull` on the node's machine. {missing.text}"
                raise ApiError(403, text, code=denied.code) from None
            return self._downloads.start(str(ModelName.parse(name)))
        return None


async def _respond(fetch: Fetch | None, stream: bool, http: Http, sender: Sender) -> None:
    try:
        if fetch is not None:
            status: dict[str, Any] = {"status": f"pulling {fetch.name}"}
            async for progress in fetch.events():
                status = _status(progress or {}) or status  # Repeating it keeps the stream alive.
                if stream:
                    await sender.begin_events(line(status), kind=LineWriter.kind)
    except ApiError as error:
        body = {"error": error.text}
        await (
            sender.end(line(body)) if sender.begun else error_response(error, body)(http.scope, http.receive, sender)
        )
        return
    if stream:
        await sender.begin_events(kind=LineWriter.kind)
    await (sender.end(line(SUCCESS)) if stream else sender.whole(SUCCESS))


def _status(progress: Mapping[str, Any]) -> dict[str, Any] | None:
    if "stage" in progress:
        return {"status": progress["stage"], "completed": progress["done"], "total": progress["total"]}
    return {"status": progress["said"]} if "said" in progress else None

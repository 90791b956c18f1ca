"""Which models answer, which others lie on this machine, and which one is the cluster's, for the page."""

from __future__ import annotations

import trio
from starlette.requests import Request as Http
from starlette.responses import JSONResponse, Response

from dsdpmodels import shelf
from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.files.models_store import meant
from reference_nodes.http._listing import listed, served_as
from reference_nodes.http.exchange import ClientGone, read_body
from reference_nodes.http.fields import Fields, read_json
from reference_nodes.http.refusals import ApiError, invalid
from reference_nodes.http.service import Service

SUGGESTED = {"smollm2": 270_000_000, "smollm2-360m": 720_000_000, "smollm2-1.7b": 3_400_000_000}
"""The models that have short names, and about the bytes of their downloads."""


async def list_models(http: Http) -> Response:
    """``served`` and ``loadable``: names. ``here``: name and bytes of what `dsdp models` lists and nobody serves, with
    its name in ``loadable`` as ``listed``. ``suggested``: name and bytes of what could be fetched.

    ``here`` is null for a page without this node's key: names may be those of somebody's files.
    """
    service: Service = http.app.state.service
    service.access.check(http.headers)
    models = await listed(service)
    served, loadable = ([model.name for model in models if model.loaded is loaded] for loaded in (True, False))
    try:
        service.access.check_change(http.headers)
    except ApiError:
        return JSONResponse({"served": served, "loadable": loadable, "here": None, "suggested": []})
    stored = await trio.to_thread.run_sync(shelf.stored)
    here = [
        {"name": model.name, "bytes": model.size, "listed": served_as(model.name, loadable)}
        for model in stored
        if served_as(model.name, served) is None
    ]
    had = {*served, *loadable, *(model.name for model in stored)}
    suggested = [{"name": name, "bytes": size} for name, size in SUGGESTED.items() if meant(name, had) is None]
    return JSONResponse({"served": served, "loadable": loadable, "here": here, "suggested": suggested})


async def wish_model(http: Http) -> Response:
    """``{"name": ...}``, as `dsdp up --model` takes it, becomes the cluster's model. 202: it is not loaded yet."""
    service: Service = http.app.state.service
    service.access.check_change(http.headers)
    try:
        fields = Fields(read_json(await read_body(http)))
    except ClientGone:
        return Response()
    name = fields.need("name", str).strip()
    fields.end()
    if not name:
        raise invalid("name", "is empty.")
    if service.node.upkeep is None:
        text = "This node keeps the model that it was started with. Under `dsdp up` the model can be changed."
        raise ApiError(409, text, code="model_fixed")
    try:
        await service.node.upkeep.wish(name)
    except (ModelError, BackendError, OSError) as error:
        raise ApiError(409, str(error), param="name", code="not_changed") from error
    return Response(status_code=202)

"""Web UI endpoints that list served and downloaded models and change the cluster's default model."""

from __future__ import annotations

import trio
from starlette.requests import Request as Http
from starlette.responses import JSONResponse, Response

from dsdpmodels import _model_info
from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.files._embedding import is_embedding
from dsdpmodels.files.models_store import meant as match_model_name
from reference_nodes.http._asgi import ClientGone, read_body
from reference_nodes.http._errors import ApiError, invalid
from reference_nodes.http._listing import list_targets, served_as
from reference_nodes.http.fields import Fields, read_json
from reference_nodes.http.service import Service

SUGGESTED = {"smollm2": 270_000_000, "smollm2-360m": 720_000_000, "smollm2-1.7b": 3_400_000_000}
"""Models with short names, and their approximate download sizes in bytes."""


async def list_models(http: Http) -> Response:
    """List the models. ``served`` and ``loadable`` are lists of names.

    ``here`` has the name and bytes of each downloaded model that is not served, with its name in ``loadable`` as
    ``listed``. It is null without the admin key, because names may reveal private file paths. ``suggested`` has the
    name and bytes of models that could be downloaded.
    """
    service: Service = http.app.state.service
    service.access.check(http.headers)
    models = await list_targets(service)
    served, loadable = ([model.name for model in models if model.loaded is loaded] for loaded in (True, False))
    try:
        service.access.check_change(http.headers)
    except ApiError:
        return JSONResponse({"served": served, "loadable": loadable, "here": None, "suggested": []})
    stored = [model for model in await trio.to_thread.run_sync(_model_info.stored) if model.ready or model.in_part]
    embedding = await trio.to_thread.run_sync(lambda: [model for model in stored if is_embedding(model.path)])
    downloaded = [
        {"name": model.name, "bytes": model.size, "listed": served_as(model.name, loadable)}
        | ({"embedding": True} if model in embedding else {})
        for model in stored
        if served_as(model.name, served) is None
    ]
    known = {*served, *loadable, *(model.name for model in stored)}
    suggested = [
        {"name": name, "bytes": size} for name, size in SUGGESTED.items() if match_model_name(name, known) is None
    ]
    return JSONResponse({"served": served, "loadable": loadable, "here": downloaded, "suggested": suggested})


async def set_default_model(http: Http) -> Response:
    """Set the default model to ``{"name": ...}``, like `dsdp up --model`. Responds with 202 before it is loaded."""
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
        text = "This node's model is fixed at startup. Run it with `dsdp up` to change the model while it runs."
        raise ApiError(409, text, code="model_fixed")
    try:
        await service.node.upkeep.wish(name)  # Ask the `dsdp up` controller to switch models.
    except (ModelError, BackendError, OSError) as error:
        raise ApiError(409, str(error), param="name", code="not_changed") from error
    return Response(status_code=202)

"""What there is, for programs that ask before they speak."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from starlette.requests import Request as Http
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from reference_nodes.http.exchange import ClientGone, read_body
from reference_nodes.http.fields import Fields, read_json
from reference_nodes.http.ollama.reading import LATEST
from reference_nodes.http.service import Service
from reference_nodes.text._infill import marks_of
from reference_nodes.text.catalogue import Target

VERSION = "0.12.6"
"""Of the API that is spoken here: programs leave out what they think an older one has not."""
LOADED = timedelta(days=36500)
"""How long a target stays: until its node ends."""


def model_routes(service: Service) -> list[Route]:
    """``/api/tags`` and the like."""

    async def tags(http: Http) -> Response:
        service.access.check(http.headers)
        return JSONResponse({"models": [_entry(service, target) for target in await service.catalogue.all()]})

    async def running(http: Http) -> Response:
        service.access.check(http.headers)
        until = {"expires_at": (datetime.now(UTC) + LOADED).isoformat()}
        found = [{**_entry(service, target), "size_vram": 0, "context_length": target.max_context, **until}
                 for target in await service.catalogue.all()]  # fmt: skip
        return JSONResponse({"models": found})

    async def version(http: Http) -> Response:
        service.access.check(http.headers)
        return JSONResponse({"version": VERSION})

    async def show(http: Http) -> Response:
        service.access.check(http.headers)
        try:
            fields = Fields(read_json(await read_body(http)))
        except ClientGone:
            return Response()
        name = fields.take("model", str) or fields.take("name", str)
        target = await service.catalogue.find(name and name.removesuffix(LATEST))
        entry = _entry(service, target)
        vocabulary = target.vocabulary
        able = {"tools": vocabulary.takes_tools, "thinking": vocabulary.dialect.thought, "insert": marks_of(vocabulary)}
        return JSONResponse({
            "details": entry["details"],
            "modified_at": entry["modified_at"],
            "model_info": {
                "general.architecture": "dsdp",
                "general.basename": target.name,
                "dsdp.context_length": target.max_context,
            },
            "capabilities": ["completion", *(name for name, has in able.items() if has)],
        })  # fmt: skip

    return [
        Route("/api/tags", tags),
        Route("/api/ps", running),
        Route("/api/version", version),
        Route("/api/show", show, methods=["POST"]),
    ]


def _entry(service: Service, target: Target) -> dict[str, Any]:
    """``model`` is what ``/api/chat`` takes: Home Assistant fetches any other name first."""
    return {
        "name": target.name,
        "model": target.name,
        "modified_at": datetime.fromtimestamp(service.started, UTC).isoformat(),
        "size": 0,
        "digest": target.vocabulary.digest.hex(),
        "details": {"parent_model": "", "format": "", "family": "", "families": [], "parameter_size": "",
                    "quantization_level": ""},
    }  # fmt: skip

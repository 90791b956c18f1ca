"""The routes of llama-server's native API, and its endpoints that need only a tokenizer."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from starlette.requests import Request as Http
from starlette.responses import JSONResponse, Response

from dsdpmodels.files.tokens import TooLong
from reference_nodes.callers.caller import Permission
from reference_nodes.http.apis.infill import DEFAULT_SAMPLING, Completion, Infilling
from reference_nodes.http.base.asgi import ClientGone, read_body
from reference_nodes.http.base.errors import invalid
from reference_nodes.http.base.listing import describe_model
from reference_nodes.http.base.routes import Route
from reference_nodes.http.base.service import Service
from reference_nodes.http.completion.endpoint import GenerationEndpoint
from reference_nodes.http.parsers.fields import Fields, read_json
from reference_nodes.text.images.encoding import reads_images
from reference_nodes.text.prompt.model_defaults import default_values
from reference_nodes.text.thread_pools import pool_for, run_in_pool
from reference_nodes.text.vocabulary import Vocabulary

MAX_TOKENIZER_BODY = 1 << 20
"""Maximum bytes in a request. The tokenizer needs about a hundred bytes of memory for each."""
MAX_TOKENS = 1 << 17
"""Maximum tokens that ``/tokenize`` returns. Their IDs fit in a request to ``/detokenize``."""


def llama_server_routes(service: Service) -> list[Route]:
    """Return the routes for ``/completion``, ``/infill``, ``/tokenize``, ``/detokenize`` and ``/props``."""
    return [
        Route("/completion", GenerationEndpoint(service, Completion), Permission.API, ["POST"]),
        Route("/infill", GenerationEndpoint(service, Infilling), Permission.API, ["POST"]),
        Route("/tokenize", partial(_use_tokenizer, service, _tokenize), Permission.API, ["POST"]),
        Route("/detokenize", partial(_use_tokenizer, service, _detokenize), Permission.API, ["POST"]),
        Route("/props", partial(_props, service), Permission.API),
    ]


async def _props(service: Service, http: Http) -> Response:
    model = await describe_model(service, http.query_params.get("model"))
    defaults = default_values(model.target.vocabulary, service.options.defaults) if model.target else {}
    settings: dict[str, Any] = {"params": DEFAULT_SAMPLING | defaults}
    if model.target and model.target.offered:
        settings["n_ctx"] = model.target.max_context
    return JSONResponse({
        "default_generation_settings": settings,
        "model_alias": model.name,
        "model_path": model.name,
        "chat_template": _chat_template(model.target.vocabulary) if model.target else "",
        "modalities": {"vision": model.target is not None and reads_images(service.node, model.target), "audio": False},
    })  # fmt: skip


def _chat_template(vocabulary: Vocabulary) -> str:
    """Clients search the template for ``enable_thinking``, which works here for every model that reasons."""
    source = vocabulary.template_source
    if vocabulary.dialect.thought and "enable_thinking" not in source:
        return "{# This server applies enable_thinking. #}\n" + source
    return source


async def _use_tokenizer(service: Service, convert: Callable[[Vocabulary, Fields], Response], http: Http) -> Response:
    try:
        body = await read_body(http, MAX_TOKENIZER_BODY)
    except ClientGone:
        return Response()
    pool = pool_for(len(body))  # Choose the worker threads by the size of the request.
    # Parse twice, so that requests which wait for a model hold only their bytes.
    name = await run_in_pool(pool, lambda: Fields(read_json(body)).take("model", str))
    target = (await describe_model(service, name)).target or await service.catalogue.find(name)
    return await run_in_pool(pool, lambda: convert(target.vocabulary, Fields(read_json(body))))


def _tokenize(vocabulary: Vocabulary, fields: Fields) -> Response:
    fields.raw("model")
    text = fields.need("content", str)
    add_special = fields.take("add_special", bool) or False
    parse_special = fields.take("parse_special", bool) is not False
    with_pieces = fields.take("with_pieces", bool)
    fields.end()
    try:
        tokens = vocabulary.tokenize(text, MAX_TOKENS, add_special=add_special, parse_special=parse_special)
    except TooLong as error:
        raise invalid("content", f"has over {MAX_TOKENS} tokens; send it in parts.", "too_large") from error
    if with_pieces:
        return JSONResponse({"tokens": [{"id": token, "piece": _piece(vocabulary, token)} for token in tokens]})
    return JSONResponse({"tokens": tokens})


def _piece(vocabulary: Vocabulary, token: int) -> str | list[int]:
    """Return a token's text, or its bytes if they are only part of a character."""
    data = vocabulary.bytes_of(token)
    try:
        return data.decode()
    except UnicodeDecodeError:
        return list(data)


def _detokenize(vocabulary: Vocabulary, fields: Fields) -> Response:
    fields.raw("model")
    tokens = fields.need("tokens", list)
    fields.end()
    for index, token in enumerate(tokens):
        if type(token) is not int or not 0 <= token < vocabulary.size:
            raise invalid(f"tokens[{index}]", f"must be a token ID from 0 to {vocabulary.size - 1}.")
    return JSONResponse({"content": vocabulary.decode_more(tokens)})

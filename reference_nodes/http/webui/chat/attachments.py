"""Decode files attached in the web UI into text."""

from __future__ import annotations

import re

from starlette.requests import Request as Http
from starlette.responses import Response

from dsdpmodels.files._text import TextError, decode
from reference_nodes.http.base.asgi import ClientGone, compact, read_body
from reference_nodes.http.base.errors import ApiError

CONTROL_CHARACTER = re.compile(r"[\x00-\x06\x0e-\x19]")
"""A sign of a binary file. Other control characters occur in terminal logs and DOS files."""


def text_of_file(data: bytes) -> str:
    """Return the text of a file. Raises :class:`ApiError` for legacy encodings, and binary or empty files."""
    not_text = "This is not a text file. Attach plain text or images, not PDFs or office documents."
    if data.startswith(b"%PDF-"):  # A PDF may be valid text.
        raise ApiError(400, not_text, code="not_text")
    try:
        text = decode(data, "It")
    except TextError as error:
        raise ApiError(400, str(error), code="unknown_encoding") from error
    if CONTROL_CHARACTER.search(text):
        raise ApiError(400, not_text, code="not_text")
    if not text.strip():
        raise ApiError(400, "The file is empty.", code="not_text")
    return text


async def read_file(http: Http) -> Response:
    """Decode the file in the request body and respond with ``{"text": ...}``. Nothing is stored."""
    try:
        data = await read_body(http)
    except ClientGone:
        return Response()
    return Response(compact({"text": text_of_file(data)}), media_type="application/json")

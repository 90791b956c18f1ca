"""Files that somebody attaches on the page become text here, by the rules for all files that people give us."""

from __future__ import annotations

import codecs
import re

from starlette.requests import Request as Http
from starlette.responses import Response

from reference_nodes.http.exchange import ClientGone, compact, read_body
from reference_nodes.http.refusals import ApiError
from reference_nodes.textfiles import TextError, decode

BINARY = re.compile(r"\A%PDF-|[\x00-\x06\x0e-\x19]")
"""The other control characters occur in logs of terminals and in files of DOS. A PDF may hold none at all."""
MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)


def text_of_file(data: bytes) -> str:
    """Raises :class:`ApiError` for what is no text, or in an encoding that would have to be guessed."""
    try:
        text = decode(data, "It")
    except TextError as error:
        text = data.decode("latin-1")
        if data.startswith(MARKS) or not BINARY.search(text):
            raise ApiError(400, str(error), code="unknown_encoding") from error
    if BINARY.search(text):
        why = "It is no text file. The model reads plain text only: no pictures, PDFs or office documents."
        raise ApiError(400, why, code="not_text")
    if not text.strip():
        raise ApiError(400, "It is empty.", code="not_text")
    return text


async def read_file(http: Http) -> Response:
    """The body is a file; the answer is ``{"text": ...}``. Nothing is kept."""
    http.app.state.service.access.check(http.headers)
    try:
        data = await read_body(http)
    except ClientGone:
        return Response()
    return Response(compact({"text": text_of_file(data)}), media_type="application/json")

"""Decode files attached in the web UI into text."""

from __future__ import annotations

import codecs
import re

from starlette.requests import Request as Http
from starlette.responses import Response

from reference_nodes._local.text_files import TextError, decode
from reference_nodes.http._asgi import ClientGone, compact, read_body
from reference_nodes.http._errors import ApiError

BINARY = re.compile(r"\A%PDF-|[\x00-\x06\x0e-\x19]")
"""Signs of a binary file. Other control characters occur in terminal logs and DOS files. A PDF may contain none."""
BYTE_ORDER_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
NOT_WINDOWS_1252 = re.compile(
    rb"""
    [\x81\x8d\x8f\x90\x9d]                                # undefined in that code page
    | [\xc2-\xc5][\x80-\xbf] | \xe2[\x80-\xbf]{2}         # UTF-8 that is damaged elsewhere
    | [\xe3-\xf0][\x80-\xbf]{2,3}[\xe3-\xf0][\x80-\xbf]
    | [\xa1-\xaa\xac-\xb6\xb8-\xba\xbc-\xff]{4}           # whole words: Cyrillic, Greek, Chinese, Korean
    | (?:[\x82\x83].){2}                                  # kana in Shift JIS
    | [a-z][\x9f\xa5\xb3\xb9\xbe\xbf][a-z]                # symbols within words: Windows-1250
    """,
    re.VERBOSE,
)
"""Almost any bytes decode as Windows-1252. These signs of another encoding keep garbled text from the model."""


def text_of_file(data: bytes) -> str:
    """Decode UTF-8, UTF-16, UTF-32 or Windows-1252. Raises :class:`ApiError` for other encodings and binary files."""
    try:
        text = decode(data, "It")
    except TextError as error:
        text = data.decode("cp1252", "replace").replace("\r\n", "\n").replace("\r", "\n")
        if data.startswith(BYTE_ORDER_MARKS) or (NOT_WINDOWS_1252.search(data) and not BINARY.search(text)):
            raise ApiError(400, str(error), code="unknown_encoding") from error
    if BINARY.search(text):
        why = "This is not a text file. Attach plain text or images, not PDFs or office documents."
        raise ApiError(400, why, code="not_text")
    if not text.strip():
        raise ApiError(400, "The file is empty.", code="not_text")
    return text


async def read_file(http: Http) -> Response:
    """Decode the file in the request body and respond with ``{"text": ...}``. Nothing is stored."""
    http.app.state.service.access.check(http.headers)
    try:
        data = await read_body(http)
    except ClientGone:
        return Response()
    return Response(compact({"text": text_of_file(data)}), media_type="application/json")

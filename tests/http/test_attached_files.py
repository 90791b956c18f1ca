"""File attachments in the web UI."""

from __future__ import annotations

import gzip

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.webui.chat.attachments import text_of_file

TEXT = "Grüße,\t世界 😀\n\x1b[31mred\x1b[0m\f\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_text_is_the_same_however_it_was_saved(encoding: str) -> None:
    assert {text_of_file(TEXT.replace("\n", end).encode(encoding)) for end in ("\n", "\r\n", "\r")} == {TEXT}


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", "not a text file"),
        (b"%PDF-1.4\n1 0 obj\n", "not a text file"),
        (b"PK\x03\x04\x14\0\x06\0", "not a text file"),
        (gzip.compress(b"text", mtime=0), "not a text file"),
        (bytes(8), "not a text file"),
        ("a\nGrüße".encode() + b"\xfc", "not valid UTF-8: byte 0xfc in line 2 after 'Grüße'. Save it as UTF-8"),
        ("Say: Привет".encode("cp1251"), "not valid UTF-8"),
        ("Dzień dobry, proszę o pomoc. Był mały.".encode("cp1250"), "not valid UTF-8"),
        ("これはテスト".encode("cp932"), "not valid UTF-8"),
        ("你好世界".encode("gbk"), "not valid UTF-8"),
        ("cut".encode("utf-16")[:-1], "not valid UTF-16"),
        (b"\xef\xbb\xbf\r\n", "empty"),
    ],
)
def test_unreadable_file_is_rejected_with_a_reason(data: bytes, why: str) -> None:
    with pytest.raises(ApiError, match=why):
        text_of_file(data)


@pytest.mark.parametrize(
    ("encoding", "text"),
    [("cp1252", "Grüße für 5 €"), ("cp1254", "Ayşe Yılmaz"), ("cp1250", "Dvořák má čas"), ("cp1257", "Rīgā ir četri")],
)
def test_a_code_page_is_not_guessed(encoding: str, text: str) -> None:
    with pytest.raises(ApiError, match=r"not valid UTF-8.*Save it as UTF-8") as refused:
        text_of_file(text.encode(encoding))
    assert refused.value.status == 400


@given(st.binary(max_size=32))
def test_no_byte_is_replaced_silently(data: bytes) -> None:
    try:
        text = text_of_file(b"text " + data)
    except ApiError as error:
        assert error.status == 400
    else:
        assert text.count("\ufffd") == data.count("\ufffd".encode())

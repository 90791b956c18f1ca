"""The fast payload decoder and encoder accept exactly the same input as the strict ones."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dsdproto.errors import LocalError, PeerError
from dsdproto.wire import cbor
from dsdproto.wire import messages as m
from dsdproto.wire.codec import decode_payload, encode_payload
from dsdproto.wire.flat import read_flat, write_flat
from dsdproto.wire.schema import MESSAGES, SPECS, to_item
from tests.support.wire_samples import instances, sample

HOT_PATH_MESSAGES = (m.Propose, m.Advance, m.Verify, m.Verdict, m.Block)
PROPOSE = encode_payload(m.Propose(position=300, base=bytes(16), tokens=(1, 2)))


@pytest.mark.usual("Propose", "Verdict")
@pytest.mark.parametrize("cls", HOT_PATH_MESSAGES, ids=lambda cls: cls.__name__)
@settings(deadline=None, derandomize=True)
@given(data=st.data())
def test_fast_codec_handles_hot_path_messages(cls: type, data: st.DataObject) -> None:
    value: Any = data.draw(instances(cls))
    if getattr(value, "drafters", None) is None:
        payload = cbor.encode(to_item(value))
        assert read_flat(cls, payload) == value and write_flat(value) == payload


@pytest.mark.parametrize("cls", MESSAGES.values(), ids=lambda cls: cls.__name__)
def test_output_matches_strict_writer(cls: type) -> None:
    """Try each field with values of every type, and on both sides of each CBOR header size boundary."""
    numbers = [step + off for step in (0, 24, 1 << 8, 1 << 16, 1 << 32, 1 << 64) for off in (-1, 0)]
    strings = [bytes(length) for length in (0, 16, 23, 24, 32, 255, 256)]
    tokens = [(), (5,), (-1,), (1 << 24,), (1.0,), (5,) * 8, (5,) * 257, [5]]
    valid = sample(cls)
    for field in SPECS[cls].fields:
        for value in (*numbers, *strings, *tokens, None, True, 1.0, "5", bytearray(16)):
            message = replace(valid, **{field.name: value})
            try:
                strict = cbor.encode(to_item(message))
            except LocalError:
                strict = None
            assert write_flat(message) in (None, strict), (field.name, value)


def test_keys_and_sizes_of_maps_fit_into_their_heads() -> None:
    """The fast decoder and encoder both assume this."""
    assert all(0 < field.key < 256 for spec in SPECS.values() for field in spec.fields)
    assert all(len(spec.fields) < 24 for spec in SPECS.values())


@settings(max_examples=300, deadline=None, derandomize=True)
@given(
    st.sampled_from(sorted(MESSAGES)).flatmap(lambda code: instances(MESSAGES[code])),
    st.integers(0, 99),
    st.integers(0, 2),
    st.binary(max_size=3),
)
def test_input_matches_strict_reader(value: Any, at: int, num_deleted: int, inserted: bytes) -> None:
    payload = encode_payload(value)
    payload = payload[:at] + inserted + payload[at + num_deleted :]
    _assert_decoders_agree(type(value), payload)


@given(st.binary(max_size=40))
@settings(max_examples=300, deadline=None, derandomize=True)
@example(b"")
@example(PROPOSE.replace(b"\x01\x19\x01\x2c", b"\x01\x1a\x00\x00\x01\x2c"))
@example(PROPOSE + b"\x00")
@example(PROPOSE[:-1])
@example(b"\xa4" + PROPOSE[1:] + b"\x07\x00")
@example(b"\xa4" + PROPOSE[1:] + b"\x08\x00")
@example(b"\xb8\x03" + PROPOSE[1:])
def test_arbitrary_bytes(payload: bytes) -> None:
    for cls in HOT_PATH_MESSAGES:
        _assert_decoders_agree(cls, payload)


def test_nested_messages_are_left_to_the_strict_reader() -> None:
    assert read_flat(m.Attach, encode_payload(sample(m.Attach))) is None


def _assert_decoders_agree(cls: type, payload: bytes) -> None:
    found = read_flat(cls, payload)
    try:
        strict: Any = decode_payload(cls, payload)
    except PeerError:
        assert found is None
    else:
        assert found is None or found == strict

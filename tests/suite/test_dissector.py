"""The Wireshark dissector in tshark: it agrees with our decoder, and flags the frames that our decoder rejects.

No interface is captured. A relay records its traffic, and the test writes the capture file.
"""

from __future__ import annotations

import os
import random
import re
import shutil
import struct
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
import trio
from trio.testing import memory_stream_pair

from conformance._dissector import EMBEDDED_RECORDS, ENUM_FIELDS
from conformance.cli import main
from conformance.pages import message_table
from dsdproto import registry
from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire import messages as m
from dsdproto.wire.codec import decode_message, encode_message, encode_payload, type_of
from dsdproto.wire.frames import Frame, FrameDecoder, encode_frame
from dsdproto.wire.parameters import Parameters, decode_parameters, encode_parameters
from dsdproto.wire.schema import MESSAGES, SPECS
from reference_nodes.cli.up_command import PORT
from reference_nodes.client import open_session
from reference_nodes.network import tls
from reference_nodes.network.tls_stream import TlsStream
from reference_nodes.node import open_node, parse_address
from tests.support.live_nodes import LiveCluster, contract, in_trio, target_only
from tests.support.wire_samples import HELLO, sample

needs_tshark = pytest.mark.skipif(not shutil.which("tshark"), reason="tshark is not installed (Debian: tshark)")

SEED = 1
DECODE_AS_DSDP = ("-d", f"tcp.port=={PORT},dsdp")
PROBLEM_FIELDS = ("dsdp.malformed", "dsdp.invalid", "dsdp.unknown", "dsdp.cut")
Chunk = tuple[bool, bytes]
"""(sent by the dialer, data)."""


# ---------------------------------------------------------------- captures and tshark output


def pcap(connections: Iterable[Iterable[Chunk]], snapshot: int = 65535) -> bytes:
    """TCP connections over raw IPv4, each chunk in segments of its own."""
    out = [struct.pack("<IHHiIII", 0xA1B2C3D4, 2, 4, 0, 0, snapshot, 101)]
    for dialer, chunks in enumerate(connections, 50000):
        sent = {True: 0, False: 0}
        segments = [(True, 0x02, b""), (False, 0x12, b"")]
        segments += [
            (from_dialer, 0x18, data[at : at + 9000])
            for from_dialer, data in chunks
            for at in range(0, len(data), 9000)
        ]
        for from_dialer, flags, data in segments:
            ports = (dialer, PORT) if from_dialer else (PORT, dialer)
            tcp = (
                struct.pack(">HHIIBBHI", *ports, sent[from_dialer], sent[not from_dialer], 0x50, flags, 65535, 0) + data
            )
            packet = struct.pack(">BBHIBBHII", 0x45, 0, 20 + len(tcp), 0, 64, 6, 0, 0x7F000001, 0x7F000001) + tcp
            out += [struct.pack("<IIII", 0, len(out), len(packet[:snapshot]), len(packet)), packet[:snapshot]]
            sent[from_dialer] += len(data) or 1
    return b"".join(out)


@dataclass
class DissectedFrame:
    """One frame in tshark's tree."""

    up: bool
    """whether the dialer sent it"""
    tree: ElementTree.Element

    def fields(self) -> list[tuple[str, Any]]:
        """Filter names and values, in the form of :func:`fields_of`."""
        found = [each for each in self.tree.iter("field") if each.attrib["name"].count(".") == 2]
        return [(each.attrib["name"], each.get("show")) for each in found if each.attrib["name"].startswith("dsdp.")]

    def lines(self, *names: str) -> list[str]:
        return [each.attrib["showname"] for each in self.tree.iter("field") if each.get("name") in names]

    def number(self, name: str) -> int:
        return int(self.tree.find(f"field[@name='dsdp.{name}']").attrib["show"], 0)


class Tshark:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        with (folder / "dsdp.lua").open("w") as file, redirect_stdout(file):
            assert main(["dissector"]) == 0

    def run(self, capture: bytes, *options: str) -> str:
        (self.folder / "dsdp.pcap").write_bytes(capture)
        command = ["tshark", "-n", "-r", "dsdp.pcap", "-X", "lua_script:dsdp.lua", *options]
        home = dict.fromkeys(("WIRESHARK_CONFIG_DIR", "HOME"), str(self.folder))  # not the user's own plugins
        done = subprocess.run(command, cwd=self.folder, capture_output=True, env={**os.environ, **home})
        text, complaints = done.stdout.decode(), done.stderr.decode()
        assert done.returncode == 0 and "Lua" not in complaints, complaints
        assert re.findall(r"(?:Lua Error|Dissector bug|Exception occurred).*", text) == []
        return text

    def frames(self, capture: bytes, *options: str) -> list[DissectedFrame]:
        packets = ElementTree.fromstring(self.run(capture, "-T", "pdml", *options))
        return [
            DissectedFrame(packet.find(".//field[@name='tcp.dstport']").get("show") == str(PORT), tree)
            for packet in packets
            for tree in packet.findall("proto[@name='dsdp']")
        ]


@pytest.fixture
def tshark(tmp_path: Path) -> Tshark:
    return Tshark(tmp_path)


def fields_of(record: Any) -> Iterator[tuple[str, Any]]:
    """What our decoder found, as tshark should show it."""
    spec = SPECS[type(record)]
    owner = type(record).__name__ if spec.type is None else MessageType(spec.type).name
    for field in spec.fields:
        name, value = f"dsdp.{owner.lower()}.{field.name}", getattr(record, field.name)
        for each in () if value is None else value if isinstance(value, tuple) else (value,):
            if type(each) in SPECS:
                yield from [(name, ""), *fields_of(each)]
            else:
                yield name, each.hex(":") if isinstance(each, bytes) else str(each)
            if name == "dsdp.contract.parameters":
                yield from fields_of(decode_parameters(each))


def assert_same(shown: list[DissectedFrame], stream: bytes) -> None:
    frames = list(FrameDecoder().feed(stream))
    assert [(one.number("type"), one.number("channel")) for one in shown] == [frame[:2] for frame in frames]
    for one, frame in zip(shown, frames):
        message = decode_message(frame)
        assert one.fields() == ([] if message is None else list(fields_of(message)))
        assert one.lines(*PROBLEM_FIELDS) == []


def cut_up(stream: bytes, rng: random.Random) -> list[bytes]:
    offsets = sorted({0, 1, 5, 9, *rng.sample(range(len(stream)), 60), len(stream)})
    return [stream[begin:end] for begin, end in pairwise(offsets)]


# ---------------------------------------------------------------- connections over TLS


async def relay(target: tuple[str, int], pieces: list[Chunk], near: trio.SocketStream) -> None:
    async def carry(source: trio.SocketStream, sink: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in source:
                pieces.append((source is near, bytes(data)))
                await sink.send_all(data)
            await sink.send_eof()

    async with await trio.open_tcp_stream(*target) as far, trio.open_nursery() as nursery:
        nursery.start_soon(carry, near, far)
        nursery.start_soon(carry, far, near)


@needs_tshark
@in_trio
async def test_a_session_between_reference_nodes(tshark: Tshark, monkeypatch: pytest.MonkeyPatch) -> None:
    keys, testbed, pieces = tshark.folder / "keys", LiveCluster.create(tshark.folder), []
    monkeypatch.setenv("SSLKEYLOGFILE", str(keys))
    request = replace(contract(12, 0.8), prompt=tuple(n % 500 for n in range(6000)))  # more than a TLS record holds
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader, trio.open_nursery() as nursery:
        serve = partial(trio.serve_tcp, partial(relay, parse_address(leader.address), pieces), 0, host="127.0.0.1")
        (listener,) = await nursery.start(serve)
        through = "{}:{}".format(*listener.socket.getsockname())
        config = testbed.config(Role.CLIENT, host=None, peers=(through,))
        async with open_node(config) as client, open_session(client, request) as session:
            async for _ in session:
                pass
        nursery.cancel_scope.cancel()

    shown = tshark.frames(pcap([pieces]), "-o", f"tls.keylog_file:{keys}")
    up, down = ([one for one in shown if one.up is side] for side in (True, False))
    for side, node in ((up, client), (down, leader)):
        assert ("dsdp.hello.node_id", node.node_id.hex(":")) in side[0].fields()
        assert "(grease)" in side[0].lines("dsdp.unknown_key")[0]
        assert any("GREASE" in one.lines("dsdp.type")[0] for one in side)
        assert not any(one.lines(*PROBLEM_FIELDS) for one in side)
    assert down[0].lines("dsdp.hello.roles") == ["roles: LEADER (2)", "roles: VERIFIER (4)"]
    (opening,) = [one.fields() for one in up if one.number("type") == MessageType.OPEN]
    assert [each for each in opening if not each[0].startswith("dsdp.open.")] == list(fields_of(request))
    tokens = [int(value) for one in down for name, value in one.fields() if name == "dsdp.block.tokens"]
    assert tuple(tokens) == session.tokens == target_only(request)
    assert [line for one in down for line in one.lines("dsdp.end.finish")] == ["finish: LENGTH (2)"]


def full_message(cls: type) -> Any:
    """Return a message with all fields. A contract gets valid parameters and the maximum seed."""
    message = sample(cls, full=True)
    if not hasattr(message, "contract"):
        return message
    parameters = encode_parameters(Parameters(engine="table", kind=2, grammar=b"{}", min_p=7))
    sampling = replace(message.contract.sampling, seed=2**64 - 1)
    rich = replace(message.contract, sampling=sampling, parameters=parameters, stop_tokens=())
    return replace(message, contract=rich)


def every_message() -> bytes:
    """Each type with its least and with all of its fields, and values at the ends of their ranges."""
    messages = [make(cls) for cls in MESSAGES.values() for make in (sample, full_message)]
    messages += [m.Error(code=280, clause="", text="größer 😀 %s", message_type=52)]
    messages += [m.Part(offset=2**32, data=bytes(20000)), m.Passed(job=1, rows=b"", compute_us=0)]
    return b"".join(encode_message(number * 31_000_000, each) for number, each in enumerate(messages))


@needs_tshark
@in_trio
async def test_every_message_under_every_alpn_name(tshark: Tshark, monkeypatch: pytest.MonkeyPatch) -> None:
    keys, identity, stream = tshark.folder / "keys", LiveCluster.create(tshark.folder).identity(), every_message()
    monkeypatch.setenv("SSLKEYLOGFILE", str(keys))
    names = [value for name, value in vars(registry).items() if name.startswith("ALPN")]
    connections: list[list[Chunk]] = []
    for number, alpn in enumerate(names):
        pieces: list[Chunk] = []
        near, far = memory_stream_pair()
        for end in (near, far):
            end.send_all = partial(_record_send, pieces, end is near, end.send_all)
        dialer = TlsStream(near, tls.client_context(identity, alpn))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(TlsStream(far, tls.server_context(identity, alpn), server_side=True).do_handshake)
            await dialer.do_handshake()
        before, rng = len(pieces), random.Random(SEED + number)
        for piece in cut_up(stream, rng):
            await dialer.send_all(piece)
        # The first connection has one record in each segment; in the others, segments end anywhere.
        rest = [data for _, data in pieces[before:]]
        rest = cut_up(b"".join(rest), rng) if number else rest
        connections.append(pieces[:before] + [(True, data) for data in rest])
    assert_same(tshark.frames(pcap(connections), "-o", f"tls.keylog_file:{keys}"), stream * len(names))


async def _record_send(pieces: list[Chunk], up: bool, send: Any, data: bytes) -> None:
    pieces.append((up, bytes(data)))
    await send(data)


# ---------------------------------------------------------------- plain TCP


@needs_tshark
def test_every_message_on_plain_tcp(tshark: Tshark) -> None:
    stream = every_message()
    shown = tshark.frames(pcap([[(True, piece) for piece in cut_up(stream, random.Random(SEED))]]), *DECODE_AS_DSDP)
    assert_same(shown, stream)
    assert {one.lines("dsdp.type")[0].split()[1] for one in shown} == {each.name for each in MessageType}
    assert shown[-3].lines("dsdp.error.code", "dsdp.error.message_type") == [
        "code: CREDIT_EXCEEDED (280)",
        "message_type: PROPOSE (52)",
    ]
    assert {line for one in shown for line in one.lines("dsdp.parameters.kind")} == {"kind: JSON_SCHEMA (2)"}


def wrong_frames(count: int) -> list[Frame]:
    """Return selected invalid frames, then messages with a byte changed, added or removed."""
    chosen = "a1011800 a202000100 a101f6 a101a101a101a101a0 a0ff bfff 8101 a1015bffffffffffffffff bbffffffffffffffff"
    chosen += " a20100036361c080 a201000363eda080 a201000364f4908080 a20100036100 a201000300 a201000200 a0 a10160"
    chosen += " a301001bfffffffffffffffd001bffffffffffffffff00 a301001bffffffffffffffff001bfffffffffffffffd00 "
    frames = [Frame(MessageType.PING, 0, bytes.fromhex(each)) for each in chosen.split(" ")]
    frames += [Frame(MessageType.PING, 0, cbor.encode({1: number})) for number in (2**32 - 1, 2**32)]
    frames += [Frame(MessageType.READY, 0, cbor.encode({1: bytes(size)})) for size in (31, 32, 33)]
    frames += [Frame(MessageType.BLOCK, 1, cbor.encode({1: 0, 2: bytes(size)})) for size in (0, 4, 768, 771)]
    frames += [Frame(code, 0, payload) for code in (0xC0, 0xC1, 0xE1) for payload in (b"\xa0", b"\x01", b"")]
    frames += [Frame(MessageType.PING, 0, cbor.encode(dict.fromkeys(range(1, 2000, 2), 0)))]
    rng, samples = random.Random(SEED), [full_message(cls) for cls in MESSAGES.values()]
    for _ in range(count):
        message = rng.choice(samples)
        payload = bytearray(encode_payload(message))
        at = rng.randrange(len(payload))
        payload[at : at + rng.choice((0, 1, 1, 1, len(payload)))] = [rng.randrange(rng.choice((24, 256)))]
        frames.append(Frame(type_of(message), 1, bytes(payload)))
    return frames


@needs_tshark
@pytest.mark.parametrize("count", [600, pytest.param(30000, marks=pytest.mark.campaign)])
def test_invalid_frames_are_marked(tshark: Tshark, count: int) -> None:
    frames = wrong_frames(count)
    shown = tshark.frames(pcap([[(True, b"".join(encode_frame(*frame) for frame in frames))]]), *DECODE_AS_DSDP)
    assert len(shown) == len(frames)
    for one, frame in zip(shown, frames):
        marks, where = one.lines(*PROBLEM_FIELDS), f"seed {SEED}: {frame.type:#x} {frame.payload.hex()}"
        try:
            if parameters := getattr(getattr(decode_message(frame), "contract", None), "parameters", None):
                decode_parameters(parameters)
        except PeerError as error:
            if error.code in (ErrorCode.CBOR_MALFORMED, ErrorCode.CBOR_NOT_DETERMINISTIC):
                assert marks[-1].startswith(f"{error.clause}: ") and marks[-1].endswith(f"(byte {error.offset})"), where
            elif error.clause in ("R-1", "R-4", "R-5"):
                assert marks, (where, error)
        else:
            assert not marks, where


@needs_tshark
def test_a_capture_that_is_cut_is_marked(tshark: Tshark) -> None:
    ping, hello = encode_message(0, m.Ping(sequence=7)), encode_message(3, HELLO)
    pieces = [(True, ping + hello), (True, ping * 2 + hello), (True, ping)]
    columns = ("-T", "fields", "-e", "_ws.col.Info", "-Y", "dsdp")
    lines = tshark.run(pcap([pieces], snapshot=40 + 2 * len(ping) + 3), *DECODE_AS_DSDP, *columns).splitlines()
    assert [line.strip() for line in lines] == ["PING HELLO [cut]", "PING PING [cut]", "PING"]


def test_every_list_of_names_has_its_fields() -> None:
    table = message_table()
    records = {message["name"]: message["fields"] for message in table["messages"]} | table["records"]
    paths = {f"{record}.{field['name']}" for record, fields in records.items() for field in fields}
    assert {*ENUM_FIELDS, *EMBEDDED_RECORDS} <= paths
    assert {path for path in paths if path.endswith((".role", ".finish"))} <= ENUM_FIELDS.keys()
    lists = {name for name, each in table.items() if isinstance(each, dict) and {*map(type, each.values())} == {int}}
    assert lists | {"types"} == {*ENUM_FIELDS.values()}
